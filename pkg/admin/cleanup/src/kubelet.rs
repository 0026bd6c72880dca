//! Removes what the kubelet that svcnet configured has set up on this host: pods, mounts, control groups
//! and rules. The kubelet itself leaves all of that when it stops, because its pods keep running.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fmt, fs, io, thread};

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde::de::IgnoredAny;
use svcnet_cni::cri::{Error, Runtime};
use svcnet_host_kubelet::container_runtime::{self, Pod};
use svcnet_host_kubelet::{Files, ROOT_DIR};
use svcnet_netlink::nft::{Batch, Socket, Table};

use crate::host_record::HostRecord;
use crate::kubelet_record::KubeletRecord;
use crate::pods::{self, Plugin};
use crate::replaced_programs::{self, Program};
use crate::termination::{self, once_initialized};
use crate::{mounts, readable_entries};

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
const POD_SLICE: &str = "kubepods.slice";
/// The parent cgroup of all pods, with and without systemd.
const POD_CGROUPS: [&str; 2] = [POD_SLICE, "kubepods"];
/// How long a cgroup may stay busy after its processes were killed.
const CGROUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The exit status of `systemctl stop` for a unit that does not exist.
const UNIT_NOT_LOADED: i32 = 5;
const CGROUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of pods that an operation's description lists.
const PODS_SHOWN_MAX: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Pods, which are stopped concurrently.
    Pods(Runtime, Vec<Pod>, Plugin),
    /// A volume of a pod.
    Mount(PathBuf),
    ControlGroup(PathBuf),
    Chains(replaced_programs::Operation),
    /// A table that iptables created for the kubelet. It stays if another program has rules in it.
    UnusedTable(Table),
    /// A built-in chain that iptables created for the kubelet, in a table that other programs use.
    UnusedChain(Table, &'static str),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pods(_, pods, _) => {
                let mut names: Vec<String> = pods.iter().map(ToString::to_string).collect();
                // After a reboot, a pod also has its previous sandbox.
                names.dedup();
                let count = names.len();
                names.truncate(PODS_SHOWN_MAX);
                write!(f, "stop pods {}", names.join(", "))?;
                match count - names.len() {
                    0 => Ok(()),
                    more => write!(f, " and {more} more"),
                }
            }
            Self::Mount(path) => write!(f, "unmount {}", path.display()),
            Self::ControlGroup(path) => write!(f, "delete control group {}", path.display()),
            Self::Chains(operation) => operation.fmt(f),
            Self::UnusedTable(table) => write!(f, "delete nftables table {table} if it is unused"),
            Self::UnusedChain(table, chain) => write!(f, "delete chain {chain} of {table} if it is unused"),
        }
    }
}

/// A kubelet that svcnet has configured on this host.
pub(crate) struct Kubelet {
    pub(crate) files: Files,
    data_dir: PathBuf,
    configuration: Configuration,
    record: Option<KubeletRecord>,
}

/// The fields of a KubeletConfiguration that a cleanup needs.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Configuration {
    container_runtime_endpoint: String,
    cgroup_root: String,
    shutdown_grace_period: Option<IgnoredAny>,
    shutdown_grace_period_by_pod_priority: Option<IgnoredAny>,
}

impl Kubelet {
    pub(crate) fn all(data_dirs: &BTreeSet<PathBuf>) -> Vec<Self> {
        let record = KubeletRecord::read();
        let mut found = Vec::new();
        for data_dir in data_dirs {
            let files = Files::below(data_dir);
            let record = record.clone().filter(|record| record.data_dir == *data_dir);
            let configuration = match (files.configuration(), &record) {
                (None, Some(record)) if !is_replaced(&files) => Some(record.configuration.clone()),
                (configuration, _) => configuration,
            };

            if let Some(configuration) = configuration {
                found.push(Self {
                    files,
                    data_dir: data_dir.clone(),
                    configuration: serde_json::from_value(configuration).unwrap_or_default(),
                    record,
                });
            }
        }

        found
    }

    /// Whether graceful node shutdown is enabled.
    pub(crate) fn delays_shutdown(&self) -> bool {
        let settings = &self.configuration;
        settings.shutdown_grace_period.is_some() || settings.shutdown_grace_period_by_pod_priority.is_some()
    }

    fn runtime(&self) -> Runtime {
        let endpoint = &self.configuration.container_runtime_endpoint;
        Runtime::new(endpoint.trim_start_matches("unix://"))
    }

    /// Returns the kubelet's pods and their runtime, or `None` if the runtime is not running.
    pub(crate) fn pods(&self) -> anyhow::Result<Option<(Runtime, Vec<Pod>)>> {
        let runtime = self.runtime();

        match block_on(once_initialized(async || container_runtime::pods(&runtime).await))? {
            Ok(pods) if pods.is_empty() => Ok(None),
            Ok(pods) => Ok(Some((runtime, pods))),
            Err(Error::Connect { .. }) => Ok(None),
            Err(error) => {
                Err(error).context("list the pods of this host; restart or stop the container runtime")
            }
        }
    }

    /// The control groups of pods, in each hierarchy.
    fn cgroups(&self) -> Vec<PathBuf> {
        let root = self.configuration.cgroup_root.trim_matches('/');

        let mut hierarchies = vec![PathBuf::from(CGROUP_MOUNT)];
        for entry in readable_entries(Path::new(CGROUP_MOUNT)) {
            let path = entry.path();
            // Some cgroup v1 hierarchies have two names.
            if path.is_dir() && !path.is_symlink() {
                hierarchies.push(path);
            }
        }

        hierarchies
            .into_iter()
            .flat_map(|hierarchy| POD_CGROUPS.map(|name| hierarchy.join(root).join(name)))
            .filter(|cgroup| cgroup.exists())
            .collect()
    }
}

/// Whether the kubelet of another distribution now uses the root directory that has svcnet's record.
pub(crate) fn is_replaced(files: &Files) -> bool {
    let socket = Path::new(ROOT_DIR).join("pod-resources/kubelet.sock");
    UnixStream::connect(socket).is_ok() && files.running_kubelet().is_none()
}

/// Terminates the pods of svcnet's kubelet, which must have stopped. The agent should still run, because hooks
/// may need DNS. It reads no settings, so that it works while they are invalid.
pub fn terminate_pods() -> anyhow::Result<()> {
    let data_dirs: BTreeSet<PathBuf> = KubeletRecord::read()
        .into_iter()
        .map(|record| record.data_dir)
        .collect();
    for kubelet in Kubelet::all(&data_dirs) {
        if let Some(pid) = kubelet.files.running_kubelet() {
            bail!("the kubelet (pid {pid}) is running and would restart its pods");
        }
        let kubeconfig = kubelet.data_dir.join("agent/kubeconfig.yaml");
        block_on(termination::terminate_with_api(&kubelet.runtime(), &kubeconfig))??;
    }
    Ok(())
}

/// Plans the removal of the pods, and then of their mounts and control groups.
pub(crate) fn plan(record: &HostRecord) -> anyhow::Result<Vec<Operation>> {
    let kubelets = Kubelet::all(&record.data_dirs);
    let mut operations = Vec::new();
    for kubelet in &kubelets {
        if let Some((runtime, pods)) = kubelet.pods()? {
            let plugin = Plugin::plan(record, kubelet.data_dir.clone());
            operations.push(Operation::Pods(runtime, pods, plugin));
        }
    }

    if !kubelets.is_empty() {
        let mounts = mounts::kubelet_mounts(Path::new(ROOT_DIR))?;
        operations.extend(mounts.into_iter().map(Operation::Mount));
    }

    let cgroups: BTreeSet<PathBuf> = kubelets.iter().flat_map(Kubelet::cgroups).collect();
    operations.extend(cgroups.into_iter().map(Operation::ControlGroup));
    Ok(operations)
}

/// Plans the removal of the kubelet's chains, and of the tables that exist only for them.
pub(crate) fn plan_rules(data_dirs: &BTreeSet<PathBuf>) -> anyhow::Result<Vec<Operation>> {
    let kubelets = Kubelet::all(data_dirs);
    if kubelets.is_empty() {
        return Ok(Vec::new());
    }

    let chains = replaced_programs::plan(&[Program::Kubelet])?;
    let records = kubelets.iter().filter_map(|kubelet| kubelet.record.as_ref());
    let mut unused = Vec::new();
    for (table, chain) in records.clone().flat_map(KubeletRecord::new_chains) {
        if has_kubelet_chains(&chains, &table) || is_chain_unused(&table, chain)? {
            unused.push(Operation::UnusedChain(table, chain));
        }
    }
    for table in records.flat_map(KubeletRecord::new_tables) {
        if has_kubelet_chains(&chains, &table) || is_table_unused(&table)? {
            unused.push(Operation::UnusedTable(table));
        }
    }

    Ok(chains.into_iter().map(Operation::Chains).chain(unused).collect())
}

fn has_kubelet_chains(operations: &[replaced_programs::Operation], table: &Table) -> bool {
    operations.contains(&replaced_programs::Operation::Chains(
        Program::Kubelet,
        table.clone(),
    ))
}

pub(crate) fn execute(operation: &Operation) -> anyhow::Result<()> {
    match operation {
        Operation::Pods(runtime, pods, plugin) => block_on(pods::remove(runtime, pods, plugin))?,
        Operation::Mount(path) => Ok(mounts::unmount(path)?),
        Operation::ControlGroup(path) => remove_cgroup(path),
        Operation::Chains(operation) => replaced_programs::execute(operation),
        Operation::UnusedTable(table) => remove_table_if_unused(table),
        Operation::UnusedChain(table, chain) => remove_chain_if_unused(table, chain),
    }
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    Ok(runtime.block_on(work))
}

/// Whether a table exists and has no effect: it has only iptables' built-in chains, which accept everything.
fn is_table_unused(table: &Table) -> anyhow::Result<bool> {
    let mut socket = Socket::open()?;
    if socket.table(table)?.is_none() {
        return Ok(false);
    }

    let chains = socket.chains(table)?;
    let accepts_all = chains.iter().all(|chain| chain.hook.is_some() && !chain.drops);
    Ok(accepts_all && socket.rules(table)?.is_empty() && socket.sets(table)?.is_empty())
}

fn remove_table_if_unused(table: &Table) -> anyhow::Result<()> {
    if is_table_unused(table)? {
        let mut batch = Batch::new();
        batch.remove_table(table);
        Socket::open()?.commit(batch)?;
    }
    Ok(())
}

/// Whether a chain exists and accepts everything.
fn is_chain_unused(table: &Table, name: &str) -> anyhow::Result<bool> {
    let mut socket = Socket::open()?;
    if socket.table(table)?.is_none() {
        return Ok(false);
    }

    let chains = socket.chains(table)?;
    let accepts = chains.iter().any(|chain| chain.name == name && !chain.drops);
    Ok(accepts && socket.rules_in(table, Some(name))?.is_empty())
}

fn remove_chain_if_unused(table: &Table, name: &str) -> anyhow::Result<()> {
    if is_chain_unused(table, name)? {
        let mut batch = Batch::new();
        batch.delete_chain(table, name);
        Socket::open()?.commit(batch)?;
    }
    Ok(())
}

fn remove_cgroup(cgroup: &Path) -> anyhow::Result<()> {
    if cgroup.ends_with(POD_SLICE) && Path::new("/run/systemd/system").exists() {
        // systemd would keep its unit for a group that disappears, and create no new group for the next
        // kubelet.
        let stopped = Command::new("systemctl")
            .args(["stop", POD_SLICE])
            .output()
            .context("run systemctl")?;

        // With cgroup v1, the unit is gone after the first of the hierarchies.
        if !stopped.status.success() && stopped.status.code() != Some(UNIT_NOT_LOADED) {
            let reason = String::from_utf8_lossy(&stopped.stderr);
            bail!("`systemctl stop {POD_SLICE}` failed: {}", reason.trim());
        }
    }

    // systemd removes some of the groups concurrently.
    let deadline = Instant::now() + CGROUP_TIMEOUT;
    loop {
        match remove_cgroup_tree(cgroup) {
            Err(_) if !cgroup.exists() => return Ok(()),
            Err(_) if Instant::now() < deadline => thread::sleep(CGROUP_POLL_INTERVAL),
            result => return Ok(result?),
        }
    }
}

/// Removes a cgroup recursively. The kernel removes a cgroup with its files, but only if it has no children.
fn remove_cgroup_tree(cgroup: &Path) -> io::Result<()> {
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup_tree(&entry.path())?;
        }
    }
    fs::remove_dir(cgroup)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_a_kubelet_of_svcnet_keeps_its_pods() {
        let dir = tempfile::tempdir().unwrap();
        let data_dirs = [dir.path().to_path_buf()].into();
        let record = HostRecord {
            data_dirs,
            ..HostRecord::default()
        };

        assert_eq!(plan(&record).unwrap(), []);
        assert_eq!(plan_rules(&record.data_dirs).unwrap(), []);
    }
}
