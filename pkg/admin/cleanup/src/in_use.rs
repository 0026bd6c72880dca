//! Finds the pods that a cleanup would disconnect, and the processes that would undo it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use svcnet_check::services::{Init, Unit, Verb};

use crate::host_record::other_data_dirs;
use crate::kubelet::Kubelet;
use crate::plan::CleanupScope;
use crate::readable_entries;
use crate::running_processes::{file_id, running_processes};

/// Explains why a cleanup would be harmful now, with a remedy.
pub fn in_use(scope: &CleanupScope) -> Option<String> {
    let run_dirs: Vec<PathBuf> = scope.record.run_dirs.iter().cloned().collect();
    if let Some(process) = running_processes(&run_dirs).first() {
        return Some(format!(
            "{process} is running and would restore what is removed. Stop it first ({})",
            process.remedy()
        ));
    }

    let kubelets = Kubelet::all(&scope.record.data_dirs);
    if let Some(pid) = kubelets
        .iter()
        .find_map(|kubelet| kubelet.files.running_kubelet())
    {
        return Some(format!(
            "the kubelet (pid {pid}) is running and would restart its pods. Stop it first ({}, or kill {pid})",
            Init::detect().command_line(Verb::Stop, Unit::Kubelet)
        ));
    }

    in_use_by_pods(scope)
}

/// Like [`in_use`], for a caller that is about to stop svcnet and its kubelet.
pub fn in_use_by_pods(scope: &CleanupScope) -> Option<String> {
    let kubelets = Kubelet::all(&scope.record.data_dirs);

    // The network is the host's, so the pods of other data directories would lose it too.
    let data_dirs = &scope.record.data_dirs;
    for other in data_dirs.iter().flat_map(|dir| other_data_dirs(dir)) {
        if !data_dirs.contains(&other) && running_pods(&[other.clone()].into(), &kubelets) > 0 {
            let dir = other.display();
            return Some(format!(
                "pods of {dir} run here and would lose their network. Stop them first (`svcnet stop` or \
                 `svcnet cleanup --data-dir {dir}`)"
            ));
        }
    }

    match running_pods(data_dirs, &kubelets) {
        0 => None,
        pods => Some(format!(
            "pods run here ({pods}) and would lose their network. Drain this node first (kubectl drain \
             NODE --ignore-daemonsets)"
        )),
    }
}

/// Counts running containers with an address from svcnet, that is, with a process in their namespace. A
/// kubelet's containers do not count: they are stopped gracefully, and the kubelet restarts them when it
/// returns.
fn running_pods(data_dirs: &BTreeSet<PathBuf>, kubelets: &[Kubelet]) -> usize {
    let sandboxes: BTreeSet<String> = kubelets
        .iter()
        .filter_map(|kubelet| kubelet.pods().ok()?)
        .flat_map(|(_, pods)| pods)
        .map(|pod| pod.id)
        .collect();

    let namespaces: BTreeSet<_> = data_dirs
        .iter()
        .flat_map(|dir| svcnet_cni::ipam::leases_of(dir))
        .filter(|lease| !sandboxes.iter().any(|id| lease.belongs_to(id)))
        .filter_map(|lease| file_id(&lease.netns))
        .collect();

    let in_use: BTreeSet<_> = readable_entries(Path::new("/proc"))
        .filter_map(|process| file_id(&process.path().join("ns/net")))
        .collect();
    namespaces.intersection(&in_use).count()
}
