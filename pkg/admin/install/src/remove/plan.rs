//! The operations that stop or remove an installation.

use std::collections::BTreeSet;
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
    pub(super) installed: Vec<(Unit, PathBuf)>,
    /// Whether svcnet's own containerd can be started.
    pub(super) has_containerd: bool,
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
    /// Runs `svcnet cleanup`. If it refuses, the stopped services start again.
    CleanUp {
        data: bool,
    },
    /// Kills the remaining processes of svcnet's runtime, and unmounts everything below the directories.
    ReleaseRuntime(Vec<PathBuf>),
    RemoveService(Unit, PathBuf),
    Remove(PathBuf),
    RemoveIfEmpty(PathBuf),
}

pub(super) fn plan(scope: Scope, observed: &Observed) -> Vec<Operation> {
    let mut operations = Vec::new();
    for &unit in observed.running.iter().rev() {
        if unit != Unit::Containerd {
            operations.push(Operation::Stop(unit));
        }
    }

    // Only containerd can terminate its pods.
    let is_installed = observed
        .installed
        .iter()
        .any(|(unit, _)| *unit == Unit::Containerd);
    let is_running = observed.running.contains(&Unit::Containerd);
    let must_start =
        is_installed && observed.has_containerd && !is_running && !observed.runtime_directories.is_empty();
    if must_start {
        operations.push(Operation::Start(Unit::Containerd));
    }

    operations.push(Operation::CleanUp {
        data: scope == Scope::Everything,
    });
    if is_running || must_start {
        operations.push(Operation::Stop(Unit::Containerd));
    }
    if !observed.runtime_directories.is_empty() {
        operations.push(Operation::ReleaseRuntime(observed.runtime_directories.clone()));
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
            Self::CleanUp { data: false } => write!(f, "remove the pods and the kernel state"),
            Self::CleanUp { data: true } => {
                write!(f, "remove the pods, the kernel state, the data and the volumes")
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
            installed: units.map(|unit| (unit, PathBuf::from(unit.to_string()))).to_vec(),
            has_containerd: true,
            runtime_directories: vec!["/state".into()],
            files: vec!["/state".into(), "/bin/svcnet".into()],
            empty_directories: Vec::new(),
        }
    }

    #[test]
    fn containerd_runs_until_the_pods_are_gone() {
        let expected = "\
stop svcnet-kubelet
stop svcnet-server
remove the pods, the kernel state, the data and the volumes
stop svcnet-containerd
release the processes and mounts of containerd
remove svcnet-kubelet
remove svcnet-server
remove svcnet-containerd
remove /state
remove /bin/svcnet
";
        assert_eq!(text(Scope::Everything, &installed()), expected);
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
