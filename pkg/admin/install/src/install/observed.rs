//! The state of the files and services that an installation manages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use svcnet_host_kubelet::containerd::Containerd;
use svcnet_programs::{Component, Directory, Set, SetId};

use super::InstallRequest;
use super::desired::Desired;
use crate::host::services::Unit;
use crate::host::settings::Settings;
use crate::host::{Host, disk};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum InstalledBinary {
    #[default]
    Absent,
    Other,
    Desired,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Observed {
    pub(super) binary: InstalledBinary,
    /// The contents of the desired files that exist.
    pub(super) files: BTreeMap<PathBuf, Vec<u8>>,
    pub(super) runtime: Option<SetId>,
    pub(super) has_kubectl: bool,
    pub(super) running: BTreeSet<Unit>,
    pub(super) enabled: BTreeSet<Unit>,
    pub(super) is_ready: bool,
    pub(super) is_kubelet_ready: bool,
    /// The registries file has changed since svcnet's containerd started.
    pub(super) has_new_registries: bool,
    /// An earlier run has changed files, and may not have restarted the services.
    pub(super) was_interrupted: bool,
    pub(super) etcd: ObservedEtcd,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ObservedEtcd {
    pub(super) is_member: bool,
    pub(super) has_service: bool,
    /// Whether the server knows of the service.
    pub(super) has_marker: bool,
    /// Whether an etcd runs that the server has started itself.
    pub(super) is_detached: bool,
    /// Whether etcd is all that the current set has.
    pub(super) is_only_program: bool,
    /// An interrupted run has replaced the program, and may not have restarted it.
    pub(super) needs_restart: bool,
}

impl Observed {
    pub(super) fn read(host: &Host, request: &InstallRequest, desired: &Desired) -> anyhow::Result<Self> {
        let set = Directory::standard().current()?;
        let mut observed = Self {
            runtime: set.as_ref().map(|set| set.id().clone()),
            etcd: ObservedEtcd::read(host, &desired.settings, set.as_ref()),
            has_kubectl: disk::exists(&host.paths.kubectl()),
            was_interrupted: host.has_checkpoint(),
            has_new_registries: has_new_registries(&desired.settings),
            ..Self::default()
        };

        if desired.binary.exists() {
            let is_desired = disk::have_same_content(&request.binary, &desired.binary)?;
            observed.binary = if is_desired {
                InstalledBinary::Desired
            } else {
                InstalledBinary::Other
            };
        }

        let mut files = vec![&desired.settings_file];
        files.extend(desired.proxy.iter().map(|update| &update.file));
        files.extend(&desired.unit_files);
        files.extend(&desired.optional_files);
        if let Some(kubeconfig) = &desired.kubeconfig {
            files.push(&kubeconfig.file);
        }
        for file in files {
            if let Some(content) = disk::read(&file.path)? {
                observed.files.insert(file.path.clone(), content);
            }
        }

        for &unit in &desired.units {
            if host.init.is_running(unit) {
                observed.running.insert(unit);
            }
            if host.init.is_enabled(unit) {
                observed.enabled.insert(unit);
            }
        }

        let binary = host.own_binary();
        if observed.running.contains(&desired.role.unit()) {
            observed.is_ready = binary.wait(Duration::ZERO, false).is_ok();
        }
        if observed.running.contains(&Unit::Kubelet) {
            observed.is_kubelet_ready = binary.wait(Duration::ZERO, true).is_ok();
        }

        Ok(observed)
    }
}

impl ObservedEtcd {
    fn read(host: &Host, settings: &Settings, set: Option<&Set>) -> Self {
        let directory = svcnet_etcd::Directory::new(settings.data_dir());
        let checkpoint = host.record.as_ref().and_then(|record| record.checkpoint.as_ref());
        Self {
            is_member: directory.is_member(),
            has_service: host.init.is_installed(Unit::Etcd),
            has_marker: directory.has_service(),
            is_detached: directory.is_running() && !host.init.is_running(Unit::Etcd),
            is_only_program: set.is_some_and(|set| set.components() == [Component::Etcd]),
            needs_restart: checkpoint.is_some_and(|checkpoint| checkpoint.replaces_etcd),
        }
    }
}

fn has_new_registries(settings: &Settings) -> bool {
    let file = settings.registries_file();
    Containerd::new(settings.data_dir(), file, None).has_new_registries()
}
