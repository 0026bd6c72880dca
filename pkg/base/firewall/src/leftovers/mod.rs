//! Other container networks on the host, what they left behind, and firewalls that stop pod traffic.
//!
//! `observe.rs` reads the host into an [`Observed`]; [`evaluate`] is pure.

mod firewalls;
mod observe;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_netlink::iptables::DropPolicy;
use svcnet_netlink::nft::{Family, Hook, NfFamily, Table};

use crate::{Error, Owner};

/// svcnet's settings on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The networks of all pods (`--cluster-cidr`).
    pub pods: Vec<IpNet>,
    /// The addresses of the cluster's DNS. They are not examined, because it leaves port 53 to other programs.
    pub dns: Vec<IpAddr>,
    /// VNI and UDP port.
    pub vxlan: (u32, u16),
    /// The directory from which container runtimes read their network.
    pub cni_conf_dir: PathBuf,
    /// svcnet's file there.
    pub cni_conf_file: String,
    /// svcnet's links.
    pub links: Vec<String>,
}

impl Settings {
    fn overlay(&self) -> Vxlan {
        let (vni, port) = self.vxlan;
        Vxlan { vni, port }
    }
}

/// The VNI and UDP port of a VXLAN link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Vxlan {
    vni: u32,
    port: u16,
}

/// Other software on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Observed {
    cni: Vec<CniConfig>,
    links: Vec<ObservedLink>,
    chains: Vec<ObservedChain>,
    /// Drop policies of legacy iptables.
    legacy: Vec<(Family, DropPolicy)>,
}

/// A network configuration of container runtimes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CniConfig {
    file_name: String,
    /// The type of its first plugin.
    plugin: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ObservedLink {
    name: String,
    vxlan: Option<Vxlan>,
    /// The link's addresses, with their prefix lengths.
    nets: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ObservedChain {
    table: Table,
    name: String,
    /// The hook of a base chain.
    hook: Option<Hook>,
    /// Whether its policy is drop.
    drops: bool,
    /// Whether a rule mentions the pod network or one of svcnet's links.
    mentions_pods: bool,
}

/// Precedes the name of a link in [`Leftover::what`]. The released struct and its JSON have no field for it.
const LINK_PREFIX: &str = "link ";

/// Other software that interferes with svcnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// A description in two or three words.
    pub what: String,
    /// Whether it breaks svcnet as a whole, rather than only some traffic.
    pub breaks: bool,
    pub detail: String,
    /// The command that removes it.
    pub remedy: String,
}

impl Leftover {
    /// Whether the leftover is the link with this name.
    pub fn is_link(&self, name: &str) -> bool {
        self.what.strip_prefix(LINK_PREFIX) == Some(name)
    }
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; remedy: {}", self.what, self.detail, self.remedy)
    }
}

/// Finds other software on this host that interferes with svcnet.
pub fn leftovers(settings: &Settings) -> Result<Vec<Leftover>, Error> {
    let observed = observe::observe(settings)?;
    Ok(evaluate(settings, &observed))
}

/// Returns the leftovers. Fatal ones come first.
fn evaluate(settings: &Settings, observed: &Observed) -> Vec<Leftover> {
    let mut found = Vec::new();
    if let Some(leftover) = cni_network(settings, &observed.cni) {
        found.push(leftover);
    }
    for link in &observed.links {
        if let Some(leftover) = conflicting_link(settings, link) {
            found.push(leftover);
        }
    }
    found.extend(firewalls::evaluate(settings, observed));
    found.extend(foreign_rules(&observed.chains));

    found.sort_by_key(|leftover| !leftover.breaks);
    found
}

/// Finds a configuration that takes precedence over svcnet's. Runtimes use the first file by name.
fn cni_network(settings: &Settings, files: &[CniConfig]) -> Option<Leftover> {
    // Multus delegates to the next network.
    let mut preceding: Vec<_> = files
        .iter()
        .filter(|config| config.file_name < settings.cni_conf_file && !config.plugin.starts_with("multus"))
        .collect();
    preceding.sort();

    let CniConfig {
        file_name: first,
        plugin,
    } = preceding.first()?;
    let dir = settings.cni_conf_dir.display();
    let paths: Vec<String> = preceding
        .iter()
        .map(|config| format!("{dir}/{}", config.file_name))
        .collect();

    Some(Leftover {
        what: "container network".to_string(),
        breaks: false,
        detail: format!(
            "container runtimes use {dir}/{first} (plugin {plugin}), which sorts before {}; \
             an agent with --cni-conf-dir renames it",
            settings.cni_conf_file
        ),
        remedy: format!("rm {}", paths.join(" ")),
    })
}

fn conflicting_link(settings: &Settings, link: &ObservedLink) -> Option<Leftover> {
    /// Prefixes of links of flannel, the CNI plugin bridge, kubenet, kube-router, Calico, Cilium and Weave.
    /// Other links may be the host's own.
    const NETWORKS: [&str; 8] = [
        "cni",
        "cbr",
        "flannel",
        "kube-",
        "cali",
        "vxlan.calico",
        "cilium",
        "weave",
    ];

    let name = &link.name;
    let what = format!("{LINK_PREFIX}{name}");
    let delete = format!("ip link delete {name}");

    if link.vxlan == Some(settings.overlay()) {
        let Vxlan { vni, port } = settings.overlay();
        return Some(Leftover {
            what,
            breaks: true,
            detail: format!("it has VNI {vni} on UDP port {port}, which the overlay needs"),
            remedy: delete,
        });
    }

    // A larger network does no harm: routes to pods are more specific.
    let net = link
        .nets
        .iter()
        .find(|net| settings.pods.iter().any(|pods| pods.contains(*net)))?
        .trunc();
    let remedy = if NETWORKS.iter().any(|prefix| name.starts_with(prefix)) {
        delete
    } else {
        "give the cluster another --cluster-cidr".to_string()
    };

    Some(Leftover {
        what,
        breaks: true,
        detail: format!("its network {net} is part of the pod network: pods there are unreachable"),
        remedy,
    })
}

/// The iptables rules of another container network.
struct ForeignRules {
    owner: Owner,
    /// The prefix of a chain that shows that the rules are present.
    chain_prefix: &'static str,
    /// A string that all of the owner's rules contain.
    marker: &'static str,
    effect: &'static str,
}

const FOREIGN_RULES: [ForeignRules; 4] = [
    ForeignRules {
        owner: Owner::KubeProxy,
        // The kubelet creates some KUBE- chains of its own: KUBE-FIREWALL, KUBE-MARK-DROP,
        // KUBE-KUBELET-CANARY.
        chain_prefix: "KUBE-SERVICES",
        marker: "KUBE-",
        effect: "they translate Service addresses too",
    },
    ForeignRules {
        owner: Owner::KubeRouter,
        chain_prefix: "KUBE-ROUTER-",
        marker: "KUBE-",
        effect: "they reject packets by the NetworkPolicies of the previous pod network",
    },
    ForeignRules {
        owner: Owner::Calico,
        chain_prefix: "cali-",
        marker: "cali",
        effect: "they drop and translate packets by rules of the previous pod network",
    },
    ForeignRules {
        owner: Owner::Flannel,
        chain_prefix: "FLANNEL-",
        marker: "FLANNEL-",
        effect: "they masquerade client addresses, so pods do not see them",
    },
];

/// Finds the rules of other container networks.
fn foreign_rules(chains: &[ObservedChain]) -> Vec<Leftover> {
    let mut found = Vec::new();
    for ForeignRules {
        owner,
        chain_prefix,
        marker,
        effect,
    } in FOREIGN_RULES
    {
        let mut commands = Vec::new();
        for (family, program) in [(NfFamily::IP, "iptables"), (NfFamily::IP6, "ip6tables")] {
            let has_chain = chains
                .iter()
                .any(|chain| chain.table.family == family && chain.name.starts_with(chain_prefix));
            if has_chain {
                commands.push(format!("{program}-save | grep -v {marker} | {program}-restore"));
            }
        }

        if !commands.is_empty() {
            found.push(Leftover {
                what: format!("rules of {owner}"),
                breaks: false,
                detail: effect.to_string(),
                remedy: commands.join(" && "),
            });
        }
    }

    let mut tables: Vec<&Table> = chains.iter().map(|chain| &chain.table).collect();
    tables.retain(|table| ["kube-proxy", "flannel-ipv4", "flannel-ipv6", "calico"].contains(&&*table.name));
    tables.sort_by_key(ToString::to_string);
    tables.dedup();
    found.extend(tables.into_iter().map(|table| Leftover {
        what: format!("rules of {}", Owner::of(&table.name)),
        breaks: false,
        detail: format!("table {table} translates or drops packets too"),
        remedy: format!("nft delete table {table}"),
    }));

    found
}

#[cfg(test)]
mod tests;
