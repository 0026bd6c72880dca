//! Records the volume directories that this node has used, in `DATA-DIR/volumes.json`.
//!
//! Only the server knows `--default-local-storage-path`, the setting may change, and the directory may also
//! contain the volumes of another cluster. So the node records each directory before it creates it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use svcnet_api::wellknown::CLAIMS_DIR;
use svcnet_files::PRIVATE;

use super::storage_path::volume_name;

/// The name of the record in the data directory.
pub const RECORD_FILE: &str = "volumes.json";
/// The root of a lab node's file system, below its data directory.
const LAB_ROOT: &str = "node-files";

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
    /// A missing or corrupt file counts as empty. Each directory is recorded again when a pod uses it.
    pub fn read(data_dir: &Path) -> Self {
        let text = fs::read(data_dir.join(RECORD_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn update(data_dir: &Path, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let _lock = UPDATE.lock().unwrap_or_else(PoisonError::into_inner);
        let before = Self::read(data_dir);
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }
        svcnet_files::replace(
            &data_dir.join(RECORD_FILE),
            &serde_json::to_vec(&record)?,
            PRIVATE,
        )
    }
}

/// Lists the volume directories on this host, in the default location and in all recorded ones.
pub fn directories(data_dir: &Path) -> Vec<PathBuf> {
    let listed = list(data_dir).into_iter();
    listed.map(|path| location(data_dir, &path)).collect()
}

/// Like [`directories`], but returns the paths that PersistentVolumes specify.
pub(super) fn list(data_dir: &Path) -> BTreeSet<PathBuf> {
    let record = Record::read(data_dir);
    let mut parents = BTreeSet::from([Path::new(CLAIMS_DIR)]);
    parents.extend(record.volumes.iter().filter_map(|path| path.parent()));
    parents.extend(record.parents.keys().map(PathBuf::as_path));

    let mut found = BTreeSet::new();
    for parent in parents {
        let entries = fs::read_dir(location(data_dir, parent));
        for entry in entries.into_iter().flatten().flatten() {
            let path = parent.join(entry.file_name());
            if volume_name(&path).is_some() && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.insert(path);
            }
        }
    }
    found
}

/// Where this host keeps the path of a PersistentVolume. A lab's node has its own root directory.
pub fn location(data_dir: &Path, path: &Path) -> PathBuf {
    let lab_root = data_dir.join(LAB_ROOT);
    match path.strip_prefix("/") {
        Ok(relative) if lab_root.is_dir() => lab_root.join(relative),
        _ => path.to_path_buf(),
    }
}
