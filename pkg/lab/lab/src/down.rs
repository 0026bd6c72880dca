//! `lab down`: removes all parts of a lab, even if `lab up` left it incomplete.

use anyhow::Context as _;
use nix::sys::signal::Signal;
use svcnet_lab_kubelet::images::engine::Engine;
use svcnet_lab_kubelet::sandbox::{self, SandboxRuntime};
use svcnet_netlink::netns::{self, NetNs};

use crate::cluster_pods;
pub use crate::compat::down::*;
use crate::exec::resolv_conf_of;
use crate::names::{LabName, Member, NodeId};
use crate::plan::namespaces;
use crate::process::{self, ProcessId};
use crate::state::LabDir;

/// A process may start another one while it is being killed, so the search repeats.
const SWEEPS_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removed {
    pub processes: usize,
    pub namespaces: usize,
}

/// Removes processes, namespaces and files. Continues after a failure and returns the first one. Returns
/// `None` if the lab does not exist.
pub fn down(lab: &LabName) -> anyhow::Result<Option<Removed>> {
    let dir = LabDir::of(lab);
    if !dir.exists() {
        return Ok(None);
    }

    // If the record is damaged, look for as many nodes as a lab can have.
    let record = dir.record().ok();
    let nodes = record
        .as_ref()
        .map_or(u32::from(crate::names::NODES_MAX), |record| record.nodes);

    let routers = record.iter().flat_map(|record| record.routers());
    let extra_members = dir.pods().into_iter().map(Member::Pod).chain(routers);
    let cluster_pods = cluster_pods::list(lab).into_iter().map(|pod| pod.netns);
    let names: Vec<String> = namespaces(lab, nodes, extra_members)
        .into_iter()
        .chain(cluster_pods)
        .filter(|name| netns::path_of(name).is_ok_and(|path| path.exists()))
        .collect();

    let mut failures: Vec<anyhow::Error> = Vec::new();
    let processes = match kill_all(&dir, &names) {
        Ok(count) => count,
        Err(error) => {
            failures.push(error);
            0
        }
    };

    for node in NodeId::first(nodes).unwrap_or_default() {
        let containers = dir.node(node).run().join(sandbox::DIRECTORY);
        if let Err(error) = SandboxRuntime::remove_all(&containers) {
            failures.push(error);
        }
    }
    if let Err(error) = Engine::remove(&dir.engine()) {
        failures.push(error);
    }

    for name in &names {
        if let Err(error) = netns::delete(name)
            && !error.is_gone()
        {
            failures.push(error.into());
        }
        if let Err(error) = remove_resolv_conf(name) {
            failures.push(error);
        }
    }

    if let Some(first) = failures.into_iter().next() {
        return Err(first);
    }

    dir.remove()?;
    Ok(Some(Removed {
        processes,
        namespaces: names.len(),
    }))
}

/// Kills the processes in the namespaces, and recorded ones that have not entered theirs yet.
fn kill_all(dir: &LabDir, names: &[String]) -> anyhow::Result<usize> {
    let ids: Vec<netns::Id> = names
        .iter()
        .filter_map(|name| NetNs::open(name).ok()?.id().ok())
        .collect();

    let mut remaining = recorded_processes(dir);
    let mut count = 0;
    for _ in 0..SWEEPS_MAX {
        remaining.extend(process::inside(&ids));
        remaining.sort();
        remaining.dedup();
        remaining.retain(|process| process.is_alive());
        if remaining.is_empty() {
            break;
        }

        count += remaining.len();
        process::stop(&remaining, Signal::SIGKILL, std::time::Duration::ZERO)?;
        remaining.clear();
    }

    Ok(count)
}

fn recorded_processes(dir: &LabDir) -> Vec<ProcessId> {
    let nodes = NodeId::first(u32::from(crate::names::NODES_MAX))
        .unwrap_or_default()
        .into_iter()
        .filter_map(|node| dir.node(node).record().ok()??.process);
    let pods = dir
        .pods()
        .into_iter()
        .filter_map(|pod| dir.pod(&pod).record().ok()??.process);
    nodes.chain(pods).chain(crate::relay::processes(dir)).collect()
}

/// Removes the file of a pod's namespace under /etc/netns, and directories that become empty.
fn remove_resolv_conf(netns: &str) -> anyhow::Result<()> {
    let path = resolv_conf_of(netns);
    svcnet_files::remove(&path).with_context(|| format!("remove {}", path.display()))?;

    for dir in path.ancestors().skip(1).take(2) {
        _ = std::fs::remove_dir(dir);
    }
    Ok(())
}
