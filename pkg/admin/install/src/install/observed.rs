//! The state of the files and services that an installation manages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use svcnet_host_kubelet::containerd::Containerd;
use svcnet_programs::{Directory, SetId};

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
}

impl Observed {
    pub(super) fn read(host: &Host, request: &InstallRequest, desired: &Desired) -> anyhow::Result<Self> {
        let mut observed = Self {
            runtime: Directory::standard().current()?.map(|set| set.id().clone()),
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

fn has_new_registries(settings: &Settings) -> bool {
    let file = settings.registries_file();
    Containerd::new(settings.data_dir(), file, None).has_new_registries()
}
