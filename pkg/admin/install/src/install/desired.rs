//! The desired files and services of an installation.

use std::path::{Path, PathBuf};

use svcnet_check::settings::Property;
use svcnet_programs::{Component, SetId};

use super::etcd::Goal;
use super::runtime::Selection;
use super::settings_draft::SettingsDraft;
use super::{InstallRequest, proxy};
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
    /// New settings for the proxy and the CAs.
    pub(super) proxy: Option<proxy::Update>,
    /// The files of the services. There are none without a service manager.
    pub(super) unit_files: Vec<DesiredFile>,
    /// Files that svcnet works without.
    pub(super) optional_files: Vec<DesiredFile>,
    pub(super) kubeconfig: Option<Kubeconfig>,
    pub(super) runtime: Option<SetId>,
    /// Describes the programs that must be downloaded first.
    pub(super) download: Option<String>,
    /// Where to link svcnet's kubectl.
    pub(super) kubectl: Option<PathBuf>,
    /// The goal for the managed etcd; `None` if this host has none.
    pub(super) etcd: Option<Goal>,
    /// Whether a running etcd must restart to use another program.
    pub(super) replaces_etcd: bool,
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
    etcd: Option<Goal>,
    selection: &Selection,
    proxy: Option<proxy::Update>,
) -> Desired {
    let has_init = host.init != Init::None;
    let mut units = Vec::new();
    if with_kubelet && selection.components.contains(&Component::Containerd) {
        units.push(Unit::Containerd);
    }

    // Without a service manager, the server starts etcd.
    if etcd.is_some() && has_init {
        units.push(Unit::Etcd);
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
    if with_kubelet && selection.components.contains(&Component::Kubectl) {
        kubectl = Some(host.paths.kubectl());
    }

    let changed_keys = draft.settings.differences(&draft.current);
    let fetches_etcd = selection
        .offer
        .as_ref()
        .is_some_and(|offer| offer.fetches(Component::Etcd));
    let changes_etcd_setting = changed_keys
        .iter()
        .any(|key| Property::EtcdService.applies_to(key));

    let data_dir = draft.settings.data_dir();
    let data_paths = [data_dir, &draft.resolved_data_dir];
    let mut unit_files: Vec<DesiredFile> = units
        .iter()
        .filter_map(|unit| unit_files::unit_file(host.init, *unit, &host.paths, &data_paths))
        .collect();
    if with_kubelet && host.init == Init::Systemd {
        unit_files.extend(unit_files::scope_files());
    }

    Desired {
        role: request.role,
        unit_files,
        units,
        binary: host.paths.binary(),
        changed_keys,
        proxy,
        settings: draft.settings,
        settings_file: draft.file,
        optional_files,
        kubeconfig,
        runtime: selection.set.clone(),
        download: selection.offer.as_ref().map(ToString::to_string),
        kubectl,
        etcd,
        replaces_etcd: fetches_etcd || changes_etcd_setting,
        start: request.start && has_init,
        enable: request.enable && has_init,
    }
}
