//! The desired files and services of an installation.

use std::path::{Path, PathBuf};

use svcnet_programs::{Component, SetId};

use super::InstallRequest;
use super::runtime::Selection;
use super::settings_draft::SettingsDraft;
use crate::host::disk::DesiredFile;
use crate::host::services::{Init, Unit};
use crate::host::settings::Settings;
use crate::host::{Host, Role, unit_files, user_files};

#[derive(Debug, Clone)]
pub(super) struct Desired {
    pub(super) role: Role,
    /// The services, in start order.
    pub(super) units: Vec<Unit>,
    pub(super) binary: PathBuf,
    pub(super) settings: Settings,
    pub(super) settings_file: DesiredFile,
    /// The keys that differ from the current settings.
    pub(super) changed_keys: Vec<String>,
    /// Empty without a service manager.
    pub(super) unit_files: Vec<DesiredFile>,
    /// Files that svcnet works without.
    pub(super) optional_files: Vec<DesiredFile>,
    pub(super) kubeconfig: Option<Kubeconfig>,
    pub(super) runtime: Option<SetId>,
    /// Describes the programs that must be downloaded first.
    pub(super) download: Option<String>,
    /// Where to link svcnet's kubectl.
    pub(super) kubectl: Option<PathBuf>,
    pub(super) start: bool,
    pub(super) enable: bool,
}

/// Root's kubeconfig, which is only written if it is missing or still svcnet's.
#[derive(Debug, Clone)]
pub(super) struct Kubeconfig {
    pub(super) file: DesiredFile,
    /// The content that the current settings generate. A file with this content is still svcnet's.
    pub(super) replaceable: Vec<u8>,
}

pub(super) fn desired(
    host: &Host,
    request: &InstallRequest,
    draft: SettingsDraft,
    with_kubelet: bool,
    selection: &Selection,
) -> Desired {
    let mut units = Vec::new();
    if selection.components.contains(&Component::Containerd) {
        units.push(Unit::Containerd);
    }
    units.push(request.role.unit());
    if with_kubelet {
        units.push(Unit::Kubelet);
    }

    let mut optional_files = user_files::completion_files();
    if host.init == Init::OpenRc && Path::new("/etc/logrotate.d").is_dir() {
        optional_files.extend(units.iter().copied().map(unit_files::logrotate_file));
    }

    let mut kubeconfig = None;
    if with_kubelet && request.role == Role::Server {
        kubeconfig = Some(Kubeconfig {
            file: user_files::kubeconfig(&draft.settings),
            replaceable: user_files::kubeconfig(&draft.current).content,
        });
    }

    let mut kubectl = None;
    if selection.components.contains(&Component::Kubectl) {
        kubectl = Some(host.paths.kubectl());
    }

    let has_init = host.init != Init::None;
    Desired {
        role: request.role,
        unit_files: units
            .iter()
            .filter_map(|unit| unit_files::unit_file(host.init, *unit, &host.paths))
            .collect(),
        units,
        binary: host.paths.binary(),
        changed_keys: draft.settings.differences(&draft.current),
        settings: draft.settings,
        settings_file: draft.file,
        optional_files,
        kubeconfig,
        runtime: selection.set.clone(),
        download: selection.offer.as_ref().map(ToString::to_string),
        kubectl,
        start: request.start && has_init,
        enable: request.enable && has_init,
    }
}
