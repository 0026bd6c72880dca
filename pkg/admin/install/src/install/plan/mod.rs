//! The operations that turn the observed installation into the desired one.

use std::fmt::{self, Display};
use std::path::PathBuf;

use svcnet_programs::SetId;

use super::desired::Desired;
use super::etcd::Goal;
use super::observed::{InstalledBinary, Observed};
use crate::host::Role;
use crate::host::disk::DesiredFile;
use crate::host::services::Unit;

/// The phases run in the order of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Describes the programs to download.
    pub(super) download: Option<String>,
    /// Whether to save the server's data, because another version of svcnet or etcd is about to open it.
    pub(super) snapshot: bool,
    /// Changes that do not affect running services. If one fails, all are undone.
    pub(super) files: Vec<FileOperation>,
    /// Files whose write errors are ignored.
    pub(super) optional_files: Vec<DesiredFile>,
    pub(super) services: Vec<ServiceOperation>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FileOperation {
    InstallBinary(PathBuf),
    WriteSettings {
        file: DesiredFile,
        keys: Vec<String>,
    },
    WriteUnit(DesiredFile),
    ActivateRuntime(SetId),
    DeactivateRuntime,
    LinkKubectl(PathBuf),
    /// Removes the service of an etcd that was never used.
    RemoveEtcdService,
    ReloadUnits,
    Enable(Unit),
    /// Makes the server leave the start of etcd to the service.
    MarkEtcdService,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceOperation {
    Start(Unit),
    Restart(Unit),
    Stop(Unit),
    /// Stops the etcd that the server has started, so that the service can run it.
    StopDetachedEtcd,
    /// Moves the data of an excluded member aside.
    PrepareRejoin,
    /// Waits until the server has founded or joined a cluster.
    AwaitMembership,
    AwaitReady(Unit),
    RunTestPod,
}

impl ServiceOperation {
    /// The service that has failed if the operation fails.
    pub(super) fn unit(self) -> Unit {
        match self {
            Self::Start(unit) | Self::Restart(unit) | Self::Stop(unit) | Self::AwaitReady(unit) => unit,
            Self::StopDetachedEtcd | Self::PrepareRejoin | Self::AwaitMembership => Unit::Server,
            Self::RunTestPod => Unit::Kubelet,
        }
    }
}

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Plan {
    let mut files = changes(desired, observed);
    let is_changed = !files.is_empty() || observed.was_interrupted;

    if let Some(link) = &desired.kubectl
        && !observed.has_kubectl
    {
        files.push(FileOperation::LinkKubectl(link.clone()));
    }

    let has_stopped_unit = desired.units.iter().any(|unit| !observed.running.contains(unit));
    if !desired.unit_files.is_empty() && (is_changed || has_stopped_unit) {
        files.push(FileOperation::ReloadUnits);
    }

    for &unit in &desired.units {
        // The server needs etcd however it is started, and enabling that starts nothing else.
        if (desired.enable || unit == Unit::Etcd) && !observed.enabled.contains(&unit) {
            files.push(FileOperation::Enable(unit));
        }
    }

    // This comes last, because a server with the marker waits for the service.
    if desired.units.contains(&Unit::Etcd) && !observed.etcd.has_marker {
        files.push(FileOperation::MarkEtcdService);
    }

    // An interrupted run has saved its snapshot already.
    let upgrades_etcd = desired.replaces_etcd && observed.etcd.is_member && !observed.was_interrupted;
    let is_upgrade = observed.binary == InstalledBinary::Other || upgrades_etcd;
    let is_serving = desired.role == Role::Server
        && observed.running.contains(&Unit::Server)
        && !desired.etcd.is_some_and(Goal::joins);

    Plan {
        download: desired.download.clone(),
        snapshot: is_upgrade && is_serving,
        files,
        optional_files: optional_files(desired, observed),
        services: services(desired, observed, is_changed),
    }
}

/// The operations after which running services must restart.
fn changes(desired: &Desired, observed: &Observed) -> Vec<FileOperation> {
    let mut operations = Vec::new();
    if observed.binary != InstalledBinary::Desired {
        operations.push(FileOperation::InstallBinary(desired.binary.clone()));
    }
    if differs(&desired.settings_file, observed) {
        operations.push(FileOperation::WriteSettings {
            file: desired.settings_file.clone(),
            keys: desired.changed_keys.clone(),
        });
    }
    if let Some(update) = &desired.proxy {
        operations.push(FileOperation::WriteSettings {
            file: update.file.clone(),
            keys: update.changes.clone(),
        });
    }

    if let Some(set) = &desired.runtime
        && observed.runtime.as_ref() != Some(set)
    {
        operations.push(FileOperation::ActivateRuntime(set.clone()));
    }
    if desired.runtime.is_none() && observed.etcd.is_only_program {
        operations.push(FileOperation::DeactivateRuntime);
    }

    if desired.etcd.is_none() && observed.etcd.has_service {
        operations.push(FileOperation::RemoveEtcdService);
    }
    for file in &desired.unit_files {
        if differs(file, observed) {
            operations.push(FileOperation::WriteUnit(file.clone()));
        }
    }

    operations
}

fn differs(file: &DesiredFile, observed: &Observed) -> bool {
    observed.files.get(&file.path) != Some(&file.content)
}

fn optional_files(desired: &Desired, observed: &Observed) -> Vec<DesiredFile> {
    let mut files = desired.optional_files.clone();
    if let Some(kubeconfig) = &desired.kubeconfig {
        let existing = observed.files.get(&kubeconfig.file.path);
        if existing.is_none_or(|content| *content == kubeconfig.replaceable) {
            files.push(kubeconfig.file.clone());
        }
    }

    files.retain(|file| differs(file, observed));
    files
}

fn services(desired: &Desired, observed: &Observed, is_changed: bool) -> Vec<ServiceOperation> {
    let mut operations = etcd_preparation(desired, observed);
    if !desired.start {
        return operations;
    }

    for &unit in &desired.units {
        let must_restart = match unit {
            Unit::Etcd => desired.replaces_etcd || observed.etcd.needs_restart,
            Unit::Containerd => is_changed || observed.has_new_registries,
            _ => is_changed,
        };

        if !observed.running.contains(&unit) || operations.contains(&ServiceOperation::Stop(unit)) {
            operations.push(ServiceOperation::Start(unit));
        } else if must_restart {
            operations.push(ServiceOperation::Restart(unit));
        }

        if unit == Unit::Server && desired.etcd.is_some_and(|goal| goal != Goal::Run) {
            operations.push(ServiceOperation::AwaitMembership);
        }

        // The kubelet waits for containerd, and etcd may wait for the server.
        if unit != Unit::Containerd && unit != Unit::Etcd {
            operations.push(ServiceOperation::AwaitReady(unit));
        }
        if unit == Unit::Kubelet {
            operations.push(ServiceOperation::RunTestPod);
        }
    }

    // A server is also ready with the members of the other servers.
    if desired.units.contains(&Unit::Etcd) {
        operations.push(ServiceOperation::AwaitReady(Unit::Etcd));
    }
    operations
}

/// The operations on etcd that need a stopped server.
fn etcd_preparation(desired: &Desired, observed: &Observed) -> Vec<ServiceOperation> {
    let mut operations = Vec::new();
    if desired.start && desired.units.contains(&Unit::Etcd) && observed.etcd.is_detached {
        operations.push(ServiceOperation::StopDetachedEtcd);
    }
    if desired.etcd == Some(Goal::Rejoin) {
        operations.push(ServiceOperation::PrepareRejoin);
    }

    if !operations.is_empty() && observed.running.contains(&Unit::Server) {
        operations.insert(0, ServiceOperation::Stop(Unit::Server));
    }
    operations
}

impl Display for FileOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InstallBinary(path) => write!(f, "install {}", path.display()),
            Self::WriteSettings { file, keys } => {
                write!(f, "write {} ({})", file.path.display(), keys.join(", "))
            }
            Self::WriteUnit(file) => write!(f, "write {}", file.path.display()),
            Self::ActivateRuntime(set) => write!(f, "use the runtime {set}"),
            Self::DeactivateRuntime => write!(f, "remove svcnet's etcd program"),
            Self::RemoveEtcdService => write!(f, "remove {}", Unit::Etcd),
            Self::MarkEtcdService => write!(f, "let {} run etcd", Unit::Etcd),
            Self::LinkKubectl(path) => write!(f, "link {}", path.display()),
            Self::ReloadUnits => write!(f, "reload the service manager"),
            Self::Enable(unit) => write!(f, "enable {unit}"),
        }
    }
}

impl Display for ServiceOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(unit) => write!(f, "start {unit}"),
            Self::Restart(unit) => write!(f, "restart {unit}"),
            Self::Stop(unit) => write!(f, "stop {unit}"),
            Self::StopDetachedEtcd => write!(f, "stop the etcd that the server has started"),
            Self::PrepareRejoin => write!(f, "move the data of the excluded etcd member aside"),
            Self::AwaitMembership => write!(f, "wait until this server is a member of etcd"),
            Self::AwaitReady(unit) => write!(f, "wait for {unit}"),
            Self::RunTestPod => write!(f, "run a test pod"),
        }
    }
}

impl Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return writeln!(f, "nothing to do");
        }

        if let Some(download) = &self.download {
            writeln!(f, "fetch {download}")?;
        }
        if self.snapshot {
            writeln!(f, "save a snapshot of the server's data")?;
        }

        for operation in &self.files {
            writeln!(f, "{operation}")?;
        }
        for file in &self.optional_files {
            writeln!(f, "write {}", file.path.display())?;
        }

        for operation in &self.services {
            writeln!(f, "{operation}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
