//! Records that the host's kubelet is svcnet's, and the state of the host before it ran.
//!
//! The record is in the kubelet's own directory, so that it survives the loss of the data directory. Kernel
//! parameters are recorded in the run directory, like those of the roles.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_files::PRIVATE;
use svcnet_host_kubelet::confinement::KERNEL_PARAMETERS;
use svcnet_host_kubelet::{Files, ROOT_DIR};
use svcnet_netlink::nft::{Socket, Table};
use svcnet_netlink::sysctl;
use svcnet_netlink::sysctls::Sysctls;

use crate::FAMILIES;

pub(crate) const FILE: &str = "svcnet.json";
/// The iptables tables in which a kubelet creates chains (pkg/kubelet/kubelet_network_linux.go).
const TABLES: [&str; 3] = ["filter", "mangle", "nat"];
/// The built-in chains of the table `filter` in which it adds rules. iptables creates them on first use.
const FILTER_CHAINS: [&str; 2] = ["INPUT", "OUTPUT"];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KubeletRecord {
    pub(crate) data_dir: PathBuf,
    /// A copy of the kubelet's configuration.
    pub(crate) configuration: Value,
    /// The nftables tables that did not exist before its first start, as in `ip mangle`.
    absent_tables: BTreeSet<String>,
    /// The built-in chains that did not exist before its first start, as in `ip filter INPUT`.
    absent_chains: BTreeSet<String>,
}

impl KubeletRecord {
    pub(crate) fn read() -> Option<Self> {
        let content = fs::read(Path::new(ROOT_DIR).join(FILE)).ok()?;
        serde_json::from_slice(&content).ok()
    }

    /// The tables that iptables may have created for the kubelet.
    pub(crate) fn new_tables(&self) -> impl Iterator<Item = Table> {
        tables().filter(|table| self.absent_tables.contains(&table.to_string()))
    }

    /// The built-in chains that iptables may have created for the kubelet.
    pub(crate) fn new_chains(&self) -> impl Iterator<Item = (Table, &'static str)> {
        chains().filter(|(table, chain)| self.absent_chains.contains(&chain_key(table, chain)))
    }
}

/// Records the state that `svcnet cleanup` needs to undo the changes of a kubelet that is about to start. Its
/// configuration must be written already. A failure only makes the cleanup incomplete, so it is a warning.
pub fn record_kubelet(data_dir: &Path, run_dir: &Path) {
    for result in [record_parameters(run_dir), write_record(data_dir)] {
        if let Err(error) = result {
            eprintln!("svcnet: `svcnet cleanup` may not undo all changes of the kubelet: {error:#}");
        }
    }
}

/// The name of a chain in the record, as in `ip filter INPUT`.
fn chain_key(table: &Table, chain: &str) -> String {
    format!("{table} {chain}")
}

fn record_parameters(run_dir: &Path) -> anyhow::Result<()> {
    let sysctls = Sysctls::new(run_dir, "kubelet");
    for (name, value) in KERNEL_PARAMETERS {
        if let Ok(current) = sysctl::read(name)
            && current != value
        {
            sysctls.record(name, &current)?;
        }
    }

    Ok(())
}

fn write_record(data_dir: &Path) -> anyhow::Result<()> {
    let record = KubeletRecord {
        data_dir: data_dir.into(),
        configuration: Files::below(data_dir).configuration().unwrap_or_default(),
        absent_tables: KubeletRecord::read().map_or_else(absent_tables, |earlier| earlier.absent_tables),
        absent_chains: KubeletRecord::read().map_or_else(absent_chains, |earlier| earlier.absent_chains),
    };

    let path = Path::new(ROOT_DIR).join(FILE);
    let content = serde_json::to_vec(&record)?;
    svcnet_files::replace(&path, &content, PRIVATE).with_context(|| format!("write {}", path.display()))
}

fn absent_tables() -> BTreeSet<String> {
    let mut absent = BTreeSet::new();
    for table in tables() {
        if let Ok(None) = Socket::open().and_then(|mut socket| socket.table(&table)) {
            absent.insert(table.to_string());
        }
    }
    absent
}

fn absent_chains() -> BTreeSet<String> {
    let mut absent = BTreeSet::new();
    for (table, name) in chains() {
        if let Ok(existing) = Socket::open().and_then(|mut socket| socket.chains(&table))
            && existing.iter().all(|chain| chain.name != name)
        {
            absent.insert(chain_key(&table, name));
        }
    }

    absent
}

fn chains() -> impl Iterator<Item = (Table, &'static str)> {
    FAMILIES
        .into_iter()
        .flat_map(|family| FILTER_CHAINS.map(|chain| (Table::new(family, "filter"), chain)))
}

fn tables() -> impl Iterator<Item = Table> {
    FAMILIES
        .into_iter()
        .flat_map(|family| TABLES.map(|name| Table::new(family, name)))
}
