//! The record of an installation, and the lock that serializes the commands that change it.
//!
//! The record is outside the data and configuration directories: it describes this host, so neither a backup
//! nor a change of `--data-dir` may move it.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use svcnet_files::PRIVATE;
use svcnet_programs::SetId;

use super::disk::{self, DesiredFile};
use super::services::Unit;
use super::{Paths, Role};

pub(crate) const DIRECTORY: &str = "/var/lib/svcnet-install";
const FILE: &str = "/var/lib/svcnet-install/record.json";
const LOCK: &str = "/run/svcnet-install.lock";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) role: Role,
    pub(crate) paths: Paths,
    /// The mirror from which the runtime was downloaded.
    #[serde(default)]
    pub(crate) mirror: Option<String>,
    /// Directories that svcnet shares with other programs, and that existed before it was installed.
    #[serde(default)]
    pub(crate) preexisting: BTreeSet<PathBuf>,
    /// The backup that an unfinished installation has already restored.
    #[serde(default)]
    pub(crate) restored: Option<PathBuf>,
    /// Present from the first change of an upgrade until it has succeeded or has been rolled back.
    #[serde(default)]
    pub(crate) checkpoint: Option<Checkpoint>,
}

/// The state to which a failed installation returns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Checkpoint {
    /// Identifies the boot in which it was taken.
    pub(crate) boot: String,
    pub(crate) taken: Option<SystemTime>,
    pub(crate) binary: SavedBinary,
    pub(crate) runtime: Option<SetId>,
    pub(crate) files: Vec<SavedFile>,
    pub(crate) running: BTreeSet<Unit>,
    pub(crate) was_kubelet_ready: bool,
    /// Whether the host was a member of a managed etcd.
    #[serde(default)]
    pub(crate) was_member: bool,
    /// Whether the installation replaces the program of that member.
    #[serde(default)]
    pub(crate) replaces_etcd: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum SavedBinary {
    /// The installed binary is not replaced.
    #[default]
    Unchanged,
    /// No binary was installed.
    Absent,
    /// The replaced binary is kept as `svcnet.old`.
    Linked,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    pub(crate) path: PathBuf,
    /// `None` if the file did not exist.
    pub(crate) content: Option<Vec<u8>>,
    pub(crate) mode: u32,
}

impl Record {
    pub(crate) fn load() -> anyhow::Result<Option<Self>> {
        let Some(content) = disk::read(Path::new(FILE))? else {
            return Ok(None);
        };
        let record = serde_json::from_slice(&content)
            .with_context(|| format!("{FILE} is damaged; remove it, and run this again"))?;
        Ok(Some(record))
    }

    /// Writes the record. The file is private, because a checkpoint contains the settings.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let content = serde_json::to_vec(self)?;
        DesiredFile::new(FILE, content, PRIVATE).write()
    }
}

pub(crate) fn boot_id() -> String {
    fs::read_to_string(BOOT_ID).unwrap_or_default().trim().to_string()
}

/// Held while a command changes the installation. The kernel releases it if the process is killed.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    pub(crate) fn acquire() -> anyhow::Result<Self> {
        loop {
            let file = OpenOptions::new()
                .create(true)
                .append(true)
                .mode(PRIVATE)
                .open(LOCK)
                .map_err(|error| disk::write_error(error, Path::new(LOCK)))?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    bail!(
                        "another svcnet install, upgrade, stop or uninstall is running: wait until it has \
                         finished"
                    )
                }
                Err(TryLockError::Error(error)) => return Err(error).context(format!("lock {LOCK}")),
            }

            // The previous holder may have removed the file after it was opened here.
            let locked = file.metadata()?.ino();
            if fs::metadata(LOCK).is_ok_and(|current| current.ino() == locked) {
                return Ok(Self { _file: file });
            }
        }
    }
}

/// Whether an installation, upgrade, stop or removal is running.
pub fn is_in_progress() -> bool {
    fs::File::open(LOCK).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

impl Drop for Lock {
    fn drop(&mut self) {
        _ = fs::remove_file(LOCK);
    }
}
