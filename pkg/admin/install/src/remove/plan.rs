//! The operations that stop or remove an installation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::path::PathBuf;

use crate::host::services::Unit;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Processes and kernel state.
    Stop,
    /// Also services and programs.
    Programs,
    /// Also data, volumes and settings.
    Everything,
}

/// The services and files that exist within the scope.
#[derive(Debug, Clone, Default)]
pub(super) struct Observed {
    pub(super) running: BTreeSet<Unit>,
    /// The services, with their files.
    pub(super) installed: BTreeMap<Unit, PathBuf>,
    /// Whether svcnet's own containerd can be started.
    pub(super) has_containerd: bool,
    /// Whether this host has a member of etcd that must leave its cluster.
    pub(super) must_leave: bool,
    /// The directories below which that containerd mounts file systems.
    pub(super) runtime_directories: Vec<PathBuf>,
    /// The files to remove, in order.
    pub(super) files: Vec<PathBuf>,
    /// Directories to remove if no files are left in them.
    pub(super) empty_directories: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Operation {
    Stop(Unit),
    Start(Unit),
    /// Does what precedes a shutdown, while the agent still serves the pods. If other containers need the
    /// network, the stopped services start again instead.
    Depart,
    /// Fails if the removal of this host's member would cost the quorum.
    CheckLeave,
    /// Fails if `svcnet cleanup` would refuse. The stopped services then start again.
    CheckCleanUp,
    /// Removes this host's member. After a failure, the stopped services start again.
    Leave,
    /// Runs `svcnet cleanup`. If it refuses, the stopped services start again.
    CleanUp,
    /// Kills the remaining processes of svcnet's runtime, and unmounts everything below the directories.
    ReleaseRuntime(Vec<PathBuf>),
    RemoveData,
    RemoveService(Unit, PathBuf),
    Remove(PathBuf),
    RemoveIfEmpty(PathBuf),
}

pub(super) fn plan(scope: Scope, observed: &Observed) -> Vec<Operation> {
    let mut operations = Vec::new();
    let mut is_etcd_running = observed.running.contains(&Unit::Etcd);
    if observed.must_leave {
        // The other members may need this one's vote to remove it.
        if !is_etcd_running && observed.installed.contains_key(&Unit::Etcd) {
            operations.push(Operation::Start(Unit::Etcd));
            is_etcd_running = true;
        }
        operations.push(Operation::CheckLeave);
    }

    if observed.running.contains(&Unit::Kubelet) {
        operations.push(Operation::Stop(Unit::Kubelet));
    }

    // Only containerd can terminate its pods.
    let is_installed = observed.installed.contains_key(&Unit::Containerd);
    let is_running = observed.running.contains(&Unit::Containerd);
    let must_start =
        is_installed && observed.has_containerd && !is_running && !observed.runtime_directories.is_empty();
    if must_start {
        operations.push(Operation::Start(Unit::Containerd));
    }

    for &unit in observed.running.iter().filter(|unit| unit.is_main()) {
        operations.extend([Operation::Depart, Operation::Stop(unit)]);
    }

    // A refusal must come while the member can still be used.
    if observed.must_leave || is_etcd_running {
        operations.push(Operation::CheckCleanUp);
    }
    if observed.must_leave {
        operations.push(Operation::Leave);
    }
    if is_etcd_running {
        operations.push(Operation::Stop(Unit::Etcd));
    }

    operations.push(Operation::CleanUp);
    if is_running || must_start {
        operations.push(Operation::Stop(Unit::Containerd));
    }
    if !observed.runtime_directories.is_empty() {
        operations.push(Operation::ReleaseRuntime(observed.runtime_directories.clone()));
    }

    if scope == Scope::Everything {
        operations.push(Operation::RemoveData);
    }
    if scope != Scope::Stop {
        for (unit, file) in observed.installed.iter().rev() {
            operations.push(Operation::RemoveService(*unit, file.clone()));
        }
    }
    operations.extend(observed.files.iter().cloned().map(Operation::Remove));
    for dir in &observed.empty_directories {
        operations.push(Operation::RemoveIfEmpty(dir.clone()));
    }

    operations
}

impl Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop(unit) => write!(f, "stop {unit}"),
            Self::Start(unit) => write!(f, "start {unit}"),
            Self::Depart => write!(f, "terminate the pods"),
            Self::CheckLeave => write!(f, "check that etcd keeps its quorum without this server"),
            Self::CheckCleanUp => write!(f, "check that no other containers need the network"),
            Self::Leave => write!(f, "remove this server's member from etcd"),
            Self::CleanUp => write!(f, "remove the pods and the kernel state"),
            Self::RemoveData => {
                write!(f, "remove the data")
            }
            Self::ReleaseRuntime(_) => write!(f, "release the processes and mounts of containerd"),
            Self::RemoveService(_, path) | Self::Remove(path) => write!(f, "remove {}", path.display()),
            Self::RemoveIfEmpty(path) => write!(f, "remove {} if it is empty", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(scope: Scope, observed: &Observed) -> String {
        plan(scope, observed)
            .iter()
            .map(|operation| format!("{operation}\n"))
            .collect()
    }

    fn installed() -> Observed {
        let units = [Unit::Containerd, Unit::Server, Unit::Kubelet];
        Observed {
            running: units.into(),
            installed: units.map(|unit| (unit, PathBuf::from(unit.to_string()))).into(),
            has_containerd: true,
            must_leave: false,
            runtime_directories: vec!["/state".into()],
            files: vec!["/state".into(), "/bin/svcnet".into()],
            empty_directories: Vec::new(),
        }
    }

    #[test]
    fn containerd_runs_until_the_pods_are_gone() {
        let expected = "\
stop svcnet-kubelet
terminate the pods
stop svcnet-server
remove the pods and the kernel state
stop svcnet-containerd
release the processes and mounts of containerd
remove the data
remove svcnet-kubelet
remove svcnet-server
remove svcnet-containerd
remove /state
remove /bin/svcnet
";
        assert_eq!(text(Scope::Everything, &installed()), expected);
    }

    fn member() -> Observed {
        let units = [Unit::Etcd, Unit::Server];
        Observed {
            running: units.into(),
            installed: units.map(|unit| (unit, PathBuf::from(unit.to_string()))).into(),
            must_leave: true,
            ..Observed::default()
        }
    }

    #[test]
    fn a_member_leaves_after_all_checks_and_while_its_etcd_runs() {
        let expected = "\
check that etcd keeps its quorum without this server
terminate the pods
stop svcnet-server
check that no other containers need the network
remove this server's member from etcd
stop svcnet-etcd
remove the pods and the kernel state
remove the data
remove svcnet-server
remove svcnet-etcd
";
        assert_eq!(text(Scope::Everything, &member()), expected);
    }

    #[test]
    fn a_stopped_etcd_is_started_for_its_vote() {
        let mut observed = member();
        observed.running.clear();

        let expected = [
            Operation::Start(Unit::Etcd),
            Operation::CheckLeave,
            Operation::CheckCleanUp,
            Operation::Leave,
            Operation::Stop(Unit::Etcd),
        ];
        assert_eq!(plan(Scope::Programs, &observed)[..5], expected);
    }

    #[test]
    fn a_stopped_server_stays_a_member() {
        let mut observed = member();
        observed.must_leave = false;

        let expected = "\
terminate the pods
stop svcnet-server
check that no other containers need the network
stop svcnet-etcd
remove the pods and the kernel state
";
        assert_eq!(text(Scope::Stop, &observed), expected);
    }

    #[test]
    fn a_stopped_containerd_is_started_for_its_pods() {
        let mut observed = installed();
        observed.running.clear();

        let text = text(Scope::Stop, &observed);
        let expected =
            "start svcnet-containerd\nremove the pods and the kernel state\nstop svcnet-containerd\n";
        assert!(text.starts_with(expected), "{text}");
        assert!(!text.contains("remove svcnet-"), "{text}");
    }
}
