//! Records the volume directories that this node has used, in `DATA-DIR/volumes.json`.
//!
//! Only the server knows `--default-local-storage-path`, the setting may change, and the directory may also
//! contain the volumes of another cluster. So the node records each directory that it has created.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use svcnet_files::PRIVATE;
use svcnet_model::wellknown::CLAIMS_DIR;
use svcnet_sync::Mutex;

use super::description::Description;
use super::storage_path::volume_name;

/// The name of the record in the data directory.
pub const RECORD_FILE: &str = "volumes.json";
/// The root of a lab node's file system, below its data directory.
pub(super) const LAB_ROOT: &str = "node-files";

/// Held while the file is updated, because directories are created and deleted on different threads.
static UPDATE: Mutex<()> = Mutex::new(());

/// The volume directories of a node, with the paths that their PersistentVolumes specify.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Record {
    pub volumes: BTreeSet<PathBuf>,
    /// The parent directories that svcnet has created or made private.
    pub parents: BTreeMap<PathBuf, Origin>,
    /// The parent directories that have a marker, and may have trash.
    pub(super) marked: BTreeSet<PathBuf>,
    /// The UID of the Namespace `kube-system`; empty until the agent has read it.
    pub(super) cluster: String,
    /// The names that the node has had. The current one is last.
    pub(super) nodes: Vec<String>,
}

/// The state of a parent directory before svcnet used it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Origin {
    Created,
    Existed { mode: u32 },
}

impl Record {
    /// Reads the record. A missing file counts as empty. An error includes the file's path and the remedy.
    pub fn read(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(RECORD_FILE);
        let parsed = match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => Err(error),
        };
        parsed.map_err(|error| {
            let message = format!(
                "cannot read {}: {error}. Repair the file, or delete it and restart svcnet, which then \
                 records the volumes that pods use",
                path.display()
            );
            io::Error::new(error.kind(), message)
        })
    }

    /// The names that the node has had since it has volumes.
    pub fn node_names(&self) -> &[String] {
        &self.nodes
    }

    /// Lists the volume directories on this host, in the default location and in all recorded ones.
    pub fn directories(&self, data_dir: &Path) -> Vec<PathBuf> {
        self.list(data_dir)
            .into_iter()
            .map(|path| location(data_dir, &path))
            .collect()
    }

    /// Like [`Self::directories`], but returns the paths that PersistentVolumes specify.
    pub(super) fn list(&self, data_dir: &Path) -> BTreeSet<PathBuf> {
        let mut found = BTreeSet::new();
        for parent in self.all_parents() {
            let Ok(entries) = fs::read_dir(location(data_dir, parent)) else {
                continue;
            };
            for entry in entries.flatten() {
                let path = parent.join(entry.file_name());
                if volume_name(&path).is_some() && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    found.insert(path);
                }
            }
        }
        found
    }

    /// The default location, and all recorded ones.
    pub(super) fn all_parents(&self) -> BTreeSet<&Path> {
        let mut parents = self.used_parents();
        parents.insert(Path::new(CLAIMS_DIR));
        parents
    }

    pub(super) fn used_parents(&self) -> BTreeSet<&Path> {
        let recorded = self.parents.keys().chain(&self.marked).map(PathBuf::as_path);
        self.volumes
            .iter()
            .filter_map(|path| path.parent())
            .chain(recorded)
            .collect()
    }

    pub(super) fn volumes_in(&self, parent: &Path) -> impl Iterator<Item = &PathBuf> {
        self.volumes
            .iter()
            .filter(move |path| path.parent() == Some(parent))
    }

    /// Whether this node wrote a description. Nodes and clusters can share a parent directory.
    pub(super) fn owns(&self, description: &Description) -> bool {
        description.cluster == self.cluster && self.nodes.contains(&description.node)
    }

    pub(super) fn add(data_dir: &Path, volume: &Path) -> io::Result<()> {
        Self::update(data_dir, |record| {
            record.volumes.insert(volume.into());
        })
    }

    pub(super) fn identify(data_dir: &Path, cluster: &str, node: &str) -> io::Result<()> {
        Self::update(data_dir, |record| {
            record.cluster = cluster.to_string();
            record.nodes.retain(|name| name != node);
            record.nodes.push(node.to_string());
        })
    }

    pub(super) fn update(data_dir: &Path, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let _lock = UPDATE.lock();
        let before = Self::read(data_dir)?;
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }

        let json = serde_json::to_vec(&record)?;
        svcnet_files::replace(&data_dir.join(RECORD_FILE), &json, PRIVATE)
    }
}

/// [`Record::directories`] for reports. If the record is unreadable, only the default location is listed.
pub fn directories(data_dir: &Path) -> Vec<PathBuf> {
    Record::read(data_dir).unwrap_or_default().directories(data_dir)
}

/// Where this host keeps the path of a PersistentVolume. A lab's node has its own root directory.
pub fn location(data_dir: &Path, path: &Path) -> PathBuf {
    let lab_root = data_dir.join(LAB_ROOT);
    match path.strip_prefix("/") {
        Ok(relative) if lab_root.is_dir() => lab_root.join(relative),
        _ => path.to_path_buf(),
    }
}
