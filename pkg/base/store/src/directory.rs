//! The directory of a store: its lock, its format, and the preparation of its files.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use svcnet_files::PRIVATE;

use crate::error::OpenError;
use crate::log::{LOG_FILE, if_found};
use crate::settings::SETTINGS_FILE;
use crate::{blobs, compaction};

const FORMAT_PREFIX: &str = "svcnet-store ";
const FORMAT: &str = "svcnet-store 1";
const FORMAT_NEW: &str = "svcnet-store 1 new";
/// Exists for a moment while a failed disk is tested.
pub(crate) const PROBE_FILE: &str = "probe";

/// The state of the file `FORMAT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// The directory is empty.
    Absent,
    /// The first batch may not be on the disk yet.
    New,
    Complete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Works on a read-only disk.
    Read,
    Write,
}

/// Creates the directory if it is missing, accessible only to its owner, as it contains Secrets.
pub(crate) fn create(dir: &Path) -> Result<(), OpenError> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|path| !path.exists()).collect();
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|source| io(dir, source))?;

    // A new directory entry is on the disk when its parent is synced.
    for parent in missing.iter().filter_map(|path| path.parent()) {
        let parent = if parent.as_os_str().is_empty() {
            Path::new(".")
        } else {
            parent
        };
        File::open(parent)
            .and_then(|parent| parent.sync_all())
            .map_err(|source| io(parent, source))?;
    }

    Ok(())
}

/// Syncs sled's files, and makes the next reader read them from the disk. After a failed write, the kernel's
/// cache still has the data that the disk does not have, and a restarted server would continue a log with a
/// hole.
pub(crate) fn drop_cache(dir: &Path, access: Access) -> Result<(), OpenError> {
    let blobs = blobs::files(dir).map_err(|source| io(dir, source))?;
    let files = file_names(dir)?
        .into_iter()
        .filter(|name| name == LOG_FILE || name == SETTINGS_FILE || name.starts_with("snap."))
        .map(|name| dir.join(name));

    for path in files.chain(blobs.into_iter().map(|(_, path)| path)) {
        let synced = File::open(&path).and_then(|file| file.sync_all().map(|()| file));
        match synced {
            // A file system may ignore this.
            Ok(file) => {
                _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            }
            Err(_) if access == Access::Read => {}
            // sled deletes replaced blobs lazily, even after its store was closed in this process.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(source) => return Err(io(&path, source)),
        }
    }

    Ok(())
}

/// Deletes an unfinished compaction, and an incomplete page table (`snap.….generating`), which sled 0.34
/// would use as the newest one. The previous table still exists, because it is deleted only when the new one
/// is complete.
pub(crate) fn remove_temporary_files(dir: &Path) -> Result<(), OpenError> {
    for name in file_names(dir)? {
        if name == PROBE_FILE || (name.starts_with("snap.") && name.ends_with(".generating")) {
            let path = dir.join(name);
            fs::remove_file(&path).map_err(|source| io(&path, source))?;
        }
    }

    compaction::remove_unfinished(dir).map_err(|source| io(dir, source))
}

/// Locks the directory without changing it, or returns the owner of the lock. `None` if the lock file does
/// not exist, so that no server uses the directory.
pub(crate) fn lock(dir: &Path, access: Access) -> Result<Option<File>, OpenError> {
    let path = dir.join("LOCK");
    let opened = OpenOptions::new()
        .read(true)
        .write(access == Access::Write)
        .open(&path);
    let file = if_found(opened).map_err(|source| io(&path, source))?;
    file.map(|file| lock_file(dir, file, access)).transpose()
}

/// Like [`lock`], for a store that must exist.
pub(crate) fn lock_for_reading(dir: &Path) -> Result<Option<File>, OpenError> {
    if !contains(dir, "FORMAT")? && !contains(dir, LOG_FILE)? {
        return Err(OpenError::Missing {
            path: dir.to_path_buf(),
        });
    }
    lock(dir, Access::Read)
}

fn contains(dir: &Path, name: &str) -> Result<bool, OpenError> {
    dir.join(name).try_exists().map_err(|source| io(dir, source))
}

/// Writes the id of this process to the file that [`lock`] has returned, or creates and locks it.
pub(crate) fn write_pid(dir: &Path, lock: Option<File>) -> Result<File, OpenError> {
    let mut file = match lock {
        Some(file) => file,
        None => {
            let path = dir.join("LOCK");
            let opened = OpenOptions::new()
                .read(true)
                .append(true)
                .create(true)
                .open(&path)
                .map_err(|source| io(&path, source))?;
            lock_file(dir, opened, Access::Write)?
        }
    };

    // The process id is only for the error message, so a failure does not matter.
    _ = file.set_len(0);
    _ = writeln!(file, "{}", std::process::id());
    Ok(file)
}

fn lock_file(dir: &Path, mut file: File, access: Access) -> Result<File, OpenError> {
    let locked = match access {
        Access::Read => file.try_lock_shared(),
        Access::Write => file.try_lock(),
    };

    match locked {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            _ = file.read_to_string(&mut pid);
            Err(OpenError::Locked {
                path: dir.to_path_buf(),
                pid: pid.trim().parse().ok(),
            })
        }
        Err(TryLockError::Error(source)) => Err(io(&dir.join("LOCK"), source)),
    }
}

/// Refuses a directory with another format, or with other files.
pub(crate) fn format(dir: &Path) -> Result<Format, OpenError> {
    let path = dir.join("FORMAT");
    let Some(bytes) = if_found(fs::read(&path)).map_err(|source| io(&path, source))? else {
        check_unused(dir)?;
        return Ok(Format::Absent);
    };

    match String::from_utf8_lossy(&bytes).trim() {
        FORMAT => Ok(Format::Complete),
        FORMAT_NEW => Ok(Format::New),
        text if text.starts_with(FORMAT_PREFIX) => Err(OpenError::Format {
            path,
            found: text.chars().take(40).collect(),
            known: FORMAT,
        }),
        _ => Err(damaged(dir, "FORMAT is unreadable")),
    }
}

/// Refuses a directory without the file `FORMAT` unless it has no data and no foreign files.
fn check_unused(dir: &Path) -> Result<(), OpenError> {
    /// The last two are temporary files of this and of older versions.
    const OWN_FILES: [&str; 3] = ["LOCK", ".FORMAT.tmp", "FORMAT.new"];

    let names = file_names(dir)?;
    if names.iter().any(|name| name == LOG_FILE) {
        return Err(damaged(dir, "FORMAT is missing"));
    }

    match names.into_iter().find(|name| !OWN_FILES.contains(&name.as_str())) {
        Some(found) => Err(OpenError::Foreign {
            path: dir.to_path_buf(),
            found,
        }),
        None => Ok(()),
    }
}

pub(crate) fn write_format(dir: &Path, format: Format) -> Result<(), OpenError> {
    let path = dir.join("FORMAT");
    let text = if format == Format::Complete {
        FORMAT
    } else {
        FORMAT_NEW
    };
    svcnet_files::replace(&path, format!("{text}\n").as_bytes(), PRIVATE).map_err(|source| io(&path, source))
}

fn file_names(dir: &Path) -> Result<Vec<String>, OpenError> {
    fs::read_dir(dir)
        .map_err(|source| io(dir, source))?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect::<Result<_, _>>()
        .map_err(|source| io(dir, source))
}

pub(crate) fn damaged(dir: &Path, why: impl Into<String>) -> OpenError {
    OpenError::Damaged {
        path: dir.to_path_buf(),
        why: why.into(),
    }
}

pub(crate) fn io(path: &Path, source: std::io::Error) -> OpenError {
    OpenError::Io {
        path: PathBuf::from(path),
        source,
    }
}
