//! Finds what kube-proxy and flannel have left in this host's network, and removes it.

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;

use svcnet_firewall::Owner;
use svcnet_netlink::iptables::{legacy_chains, remove_legacy_chains};
use svcnet_netlink::nft::{Batch, Family, Socket, Table};
use svcnet_netlink::{Rtnl, nft};
use svcnet_proxy::ipvs;

use crate::FAMILIES;
use crate::running_processes::file_id;

/// A program that svcnet replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    KubeProxy,
    Flannel,
    /// The kubelet that svcnet configured. It is not a value of `--foreign`.
    Kubelet,
}

/// The tables that programs share through iptables.
const SHARED_TABLES: [&str; 3] = ["nat", "filter", "mangle"];
/// The kubelet's own chains, which it would create again.
const KUBELET_CHAINS: [&str; 4] = [
    "KUBE-FIREWALL",
    "KUBE-IPTABLES-HINT",
    "KUBE-KUBELET-CANARY",
    "KUBE-MARK-DROP",
];
/// The bridge of flannel's pods.
const BRIDGE: &str = "cni0";

impl Program {
    /// The values of `--foreign`.
    const ALL: [Self; 2] = [Self::KubeProxy, Self::Flannel];

    fn owns_chain(self, name: &str) -> bool {
        match self {
            Self::KubeProxy => Owner::of(name) == Owner::KubeProxy && !KUBELET_CHAINS.contains(&name),
            Self::Flannel => Owner::of(name) == Owner::Flannel,
            Self::Kubelet => KUBELET_CHAINS.contains(&name),
        }
    }

    /// Whether the program owns this nftables table.
    fn owns_table(self, name: &str) -> bool {
        match self {
            Self::KubeProxy => name == "kube-proxy",
            Self::Flannel => ["flannel-ipv4", "flannel-ipv6"].contains(&name),
            Self::Kubelet => false,
        }
    }

    fn owns_link(self, name: &str) -> bool {
        self == Self::Flannel
            && (name == BRIDGE
                || ["flannel.", "flannel-v6.", "flannel-wg"]
                    .iter()
                    .any(|prefix| name.starts_with(prefix)))
    }

    /// The process that would restore what is removed.
    fn process(self) -> &'static str {
        match self {
            Self::KubeProxy => "kube-proxy",
            Self::Flannel => "flanneld",
            Self::Kubelet => "kubelet",
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KubeProxy => "kube-proxy",
            Self::Flannel => "flannel",
            Self::Kubelet => "the kubelet",
        })
    }
}

impl FromStr for Program {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|program| program.to_string() == text)
            .ok_or_else(|| {
                format!("{text:?} is not a program that svcnet cleans up after (kube-proxy, flannel)")
            })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// The program's chains in an iptables table, with the rules that jump to them.
    Chains(Program, Table),
    LegacyChains(Program, Family, &'static str),
    Table(Table),
    Ipvs,
    Link {
        index: u32,
        name: String,
    },
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Chains(program, table) => write!(f, "delete chains of {program} in nftables table {table}"),
            Self::LegacyChains(program, family, table) => {
                let variant = match family {
                    Family::Ip => "iptables-legacy",
                    Family::Ip6 => "ip6tables-legacy",
                };
                write!(f, "delete chains of {program} in table {table} of {variant}")
            }
            Self::Table(table) => write!(f, "delete nftables table {table}"),
            Self::Ipvs => write!(f, "delete virtual services and interface {}", ipvs::LINK),
            Self::Link { name, .. } => write!(f, "delete interface {name}"),
        }
    }
}

/// Finds everything that these programs left.
pub fn plan(programs: &[Program]) -> anyhow::Result<Vec<Operation>> {
    let mut found = Vec::new();
    for program in programs {
        found.extend(tables(*program)?);

        for family in FAMILIES {
            for table in SHARED_TABLES {
                // Without legacy iptables there are no such chains.
                let chains = legacy_chains(family, table).unwrap_or_default();
                if chains.iter().any(|chain| program.owns_chain(chain)) {
                    found.push(Operation::LegacyChains(*program, family, table));
                }
            }
        }

        let links = Rtnl::open()?.links()?;
        let has_ipvs = links.iter().any(|link| link.name == ipvs::LINK);
        if *program == Program::KubeProxy && has_ipvs && !svcnet_uses_ipvs()? {
            found.push(Operation::Ipvs);
        }

        for link in links {
            if program.owns_link(&link.name) {
                found.push(Operation::Link {
                    index: link.index,
                    name: link.name,
                });
            }
        }
    }

    Ok(found)
}

fn tables(program: Program) -> Result<Vec<Operation>, nft::Error> {
    let mut socket = Socket::open()?;
    let mut found = Vec::new();
    for family in FAMILIES {
        let tables = match socket.tables(family) {
            // A kernel without nf_tables has no tables.
            Err(error) if error.is_unsupported() => continue,
            other => other?,
        };

        for table in tables.into_iter().map(|observed| observed.table) {
            if program.owns_table(&table.name) {
                found.push(Operation::Table(table));
            } else if SHARED_TABLES.contains(&&*table.name) {
                let chains = socket.chains(&table)?;
                if chains.iter().any(|chain| program.owns_chain(&chain.name)) {
                    found.push(Operation::Chains(program, table));
                }
            }
        }
    }

    Ok(found)
}

/// Whether svcnet runs in ipvs mode. Its interface has the same name as kube-proxy's, but only svcnet has
/// this table.
fn svcnet_uses_ipvs() -> Result<bool, nft::Error> {
    let mut socket = Socket::open()?;
    for family in FAMILIES {
        if socket.table(&Table::new(family, "svcnet-ipvs"))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Explains why the removal would be harmful now, with a remedy.
pub fn in_use(programs: &[Program]) -> anyhow::Result<Option<String>> {
    for program in programs {
        let process = program.process();
        if let Some(pid) = find_process(process) {
            return Ok(Some(format!(
                "{process} (pid {pid}) is running and would restore what is removed: give its DaemonSet a \
                 nodeSelector that excludes this node"
            )));
        }
    }

    if programs.contains(&Program::Flannel) {
        let links = Rtnl::open()?.links()?;
        let bridge = links
            .iter()
            .find(|link| link.name == BRIDGE)
            .map(|link| link.index);
        let pods = links
            .iter()
            .filter(|link| bridge.is_some() && link.master == bridge)
            .count();

        if pods > 0 {
            return Ok(Some(format!(
                "pods run here on {BRIDGE} ({pods}) and would lose their network: drain this node first \
                 (kubectl drain NODE --ignore-daemonsets)"
            )));
        }
    }

    Ok(None)
}

/// The id of a process with this name in this network namespace.
fn find_process(name: &str) -> Option<u32> {
    let own_netns = file_id(Path::new("/proc/self/ns/net"))?;
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let comm = std::fs::read_to_string(process.path().join("comm")).ok()?;
        let is_in_same_netns = file_id(&process.path().join("ns/net")) == Some(own_netns);
        if comm.trim_end() != name || !is_in_same_netns {
            return None;
        }
        process.file_name().to_str()?.parse().ok()
    })
}

pub fn execute(operation: &Operation) -> anyhow::Result<()> {
    match operation {
        Operation::Chains(program, table) => {
            Socket::open()?.remove_chains(table, |name| program.owns_chain(name))?;
        }
        Operation::LegacyChains(program, family, table) => {
            // The kernel refuses the change if a rule was added since the table was read.
            match remove_legacy_chains(*family, table, |name| program.owns_chain(name)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    remove_legacy_chains(*family, table, |name| program.owns_chain(name))?
                }
                other => other?,
            };
        }
        Operation::Table(table) => {
            let mut batch = Batch::new();
            batch.remove_table(table);
            Socket::open()?.commit(batch)?;
        }
        Operation::Ipvs => {
            ipvs::cleanup()?;
        }
        Operation::Link { index, .. } => Rtnl::open()?.delete_link(*index)?,
    }

    Ok(())
}
