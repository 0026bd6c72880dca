//! The names that svcnet uses in a data directory. An entry with any other name is the user's.

use std::collections::BTreeSet;
use std::path::Path;

use svcnet_apiserver::admin_kubeconfig;
use svcnet_model::wellknown::{DEFAULT_DATA_DIR, DIRECTORIES_FILE, MANIFESTS_GENERATION_FILE};

use crate::readable_entries;

pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const REGISTRY: &str = DIRECTORIES_FILE;
pub(crate) const CA: &str = "pki/ca.crt";
/// Folders of svcnet, whose names other programs use too.
const COMMON_NAMES: [&str; 8] = [
    "agent",
    "cache",
    "cni",
    "controller",
    "pki",
    svcnet_ports::DIRECTORY,
    "store",
    "wireguard",
];
const OTHER_NAMES: &[&str] = &[
    ".svcnet-restore",
    admin_kubeconfig::PRIVATE_FILE,
    "api-address",
    "encryption.key",
    "founding",
    MANIFESTS_GENERATION_FILE,
    REGISTRY,
    "restored",
    svcnet_etcd::RESTORED_SNAPSHOT,
    "snapshot-dir.used",
    "store.restoring",
    "token",
    "token.next",
    "token.revoked",
    svcnet_node::volumes::RECORD_FILE,
];
/// The files that identify a data directory of a release that kept no record.
const STATE_FILES: [&str; 4] = [
    "store/FORMAT",
    "agent/kubeconfig.yaml",
    "etcd/state.json",
    "etcd/service",
];

pub(crate) fn state_file(dir: &Path) -> Option<&'static str> {
    STATE_FILES.into_iter().find(|file| dir.join(file).is_file())
}

/// Lists the folders with svcnet's names that have files before svcnet first uses a directory.
pub(crate) fn shared_folders(dir: &Path) -> BTreeSet<String> {
    if dir == Path::new(DEFAULT_DATA_DIR) || state_file(dir).is_some() {
        return BTreeSet::new();
    }

    COMMON_NAMES
        .into_iter()
        .filter(|name| readable_entries(&dir.join(name)).next().is_some())
        .map(str::to_string)
        .collect()
}

pub(crate) fn is_managed(name: &str) -> bool {
    if name.starts_with("before-upgrade-svcnet-") || name == "before-upgrade-draft.snapshot" {
        return name.ends_with(".snapshot");
    }
    // A process that is killed while it replaces a file leaves a temporary file.
    if let Some(target) = name.strip_prefix('.').and_then(|name| name.strip_suffix(".tmp")) {
        return is_managed(target);
    }
    // Restores and `new-ca` keep what they replace.
    if let Some((original, suffix)) = name.rsplit_once(".before-") {
        return (suffix == "restore" || suffix.parse::<u64>().is_ok()) && is_managed(original);
    }
    COMMON_NAMES.contains(&name) || OTHER_NAMES.contains(&name)
}
