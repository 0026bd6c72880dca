//! The table of contents of a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use anyhow::{bail, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use svcnet_node::volumes::{RECORD_FILE, StoragePath};

pub(crate) const SETTINGS_DIR: &str = "/etc/svcnet";
/// The entries of the data directory that identify the cluster and the node. All others are caches, belong to
/// running pods, or are generated at each start.
pub(crate) const IDENTITY: [&str; 7] = [
    PKI,
    "encryption.key",
    "token",
    "token.next",
    "agent",
    "wireguard",
    RECORD_FILE,
];
pub(crate) const PKI: &str = "pki";
pub(crate) const STORE: &str = "store";
pub(crate) const ETCD_STATE: &str = "etcd/state.json";
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const NODE_KUBECONFIG: &str = "agent/kubeconfig.yaml";
/// The record of a host's data directories. It is never carried to another host.
pub(crate) const HOST_REGISTRY: &str = "/etc/svcnet/directories.json";
/// The name of the snapshot in the data directory, if the cluster uses etcd.
pub(crate) const SNAPSHOT_FOR_ETCD: &str = svcnet_etcd::RESTORED_SNAPSHOT;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Role {
    Server,
    Agent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Contents {
    pub(crate) created: Timestamp,
    pub(crate) role: Role,
    pub(crate) node: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) config_file: PathBuf,
    /// The items, in the order in which they are restored.
    pub(crate) items: Vec<Item>,
    /// The volumes that the host had, but the backup lacks.
    pub(crate) omitted_volumes: Vec<PathBuf>,
    /// The mount points of the data directory and of the volumes' parents, unless they were on the system disk.
    #[serde(default)]
    pub(crate) mount_points: BTreeMap<PathBuf, PathBuf>,
    /// The symbolic links at or above the data directory and the volumes' parents, with their resolved
    /// targets. They serve only messages: a restore creates none of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) links: BTreeMap<PathBuf, PathBuf>,
    /// The clusters in the marker of the data directory.
    #[serde(default)]
    pub(crate) clusters: BTreeSet<String>,
}

/// A file or directory that is restored as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Item {
    pub(crate) path: PathBuf,
    pub(crate) class: Class,
    /// The mode for its parent directory, if that must be created.
    pub(crate) parent_mode: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Class {
    /// One of [`IDENTITY`].
    Identity,
    /// The configuration file, an entry of [`SETTINGS_DIR`], or the manifests folder.
    Settings,
    /// A file elsewhere that the settings refer to, such as a CA certificate. Other programs may use it too.
    #[serde(rename = "named")]
    Referenced,
    Volume,
    /// A snapshot, from which the embedded store is created.
    Store,
    /// A snapshot that is restored as a file.
    SnapshotForEtcd,
    /// The state file of a managed etcd, which says that the snapshot must found a cluster. etcd's own data
    /// is not saved: a member that returns with old data breaks etcd's guarantees.
    EtcdState,
}

impl Contents {
    /// Validates the paths: each item must be at a location from which `svcnet backup` saves its class.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        for path in [&self.data_dir, &self.config_file] {
            ensure!(is_safe_path(path), "it contains the unsafe path {path:?}");
        }

        let mut paths = BTreeSet::new();
        for item in &self.items {
            let is_valid = is_safe_path(&item.path) && self.has_expected_path(item);
            let is_unique = paths.insert(item.path.as_path());
            ensure!(
                is_valid && is_unique,
                "it contains the unsafe path {:?}",
                item.path
            );
        }

        // An item could otherwise be written through a symbolic link in another one.
        for path in &paths {
            let is_nested = path.ancestors().skip(1).any(|parent| paths.contains(parent));
            ensure!(
                !is_nested && !self.data_dir.starts_with(path),
                "it contains the unsafe path {path:?}"
            );
        }

        Ok(())
    }

    fn has_expected_path(&self, item: &Item) -> bool {
        let path = &item.path;
        match item.class {
            Class::Identity => IDENTITY.iter().any(|name| *path == self.data_dir.join(name)),
            Class::Settings => {
                *path == self.config_file
                    || item.parent() == Path::new(SETTINGS_DIR)
                    || *path == self.data_dir.join(MANIFESTS)
            }
            Class::Referenced => true,
            Class::Volume => is_volume(path),
            Class::Store => *path == self.data_dir.join(STORE),
            Class::SnapshotForEtcd => *path == self.data_dir.join(SNAPSHOT_FOR_ETCD),
            Class::EtcdState => *path == self.data_dir.join(ETCD_STATE),
        }
    }
}

impl Item {
    pub(crate) fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }
}

/// Whether a volume may be at a path.
pub(crate) fn is_volume(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let parent = path.parent().unwrap_or(path);
    name.starts_with(b"pvc-") && StoragePath::from_str(&parent.to_string_lossy()).is_ok()
}

/// Whether a path is absolute, is not the root, and has neither `..` nor control characters.
pub(crate) fn is_safe_path(path: &Path) -> bool {
    let mut components = path.components();
    components.next() == Some(Component::RootDir)
        && path.file_name().is_some()
        && components.all(|component| matches!(component, Component::Normal(_)))
        && !path.to_string_lossy().contains(char::is_control)
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Server => "server",
            Self::Agent => "agent",
        })
    }
}

impl FromStr for Role {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match text {
            "server" => Ok(Self::Server),
            "agent" => Ok(Self::Agent),
            _ => bail!("must be server or agent"),
        }
    }
}
