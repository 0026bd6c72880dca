//! File operations that can be interrupted and repeated.

use std::fs::{self, DirEntry, File, OpenOptions, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};

pub(crate) const EXECUTABLE: u32 = 0o755;
const CHUNK_BYTES: usize = 256 * 1024;

/// A file with its complete content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredFile {
    pub(crate) path: PathBuf,
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
}

impl DesiredFile {
    pub(crate) fn new(path: impl Into<PathBuf>, content: impl Into<Vec<u8>>, mode: u32) -> Self {
        Self {
            path: path.into(),
            content: content.into(),
            mode,
        }
    }

    /// Replaces the file. An existing file keeps its owner, and symbolic links to it stay.
    pub(crate) fn write(&self) -> anyhow::Result<()> {
        let written = if self.path.exists() {
            svcnet_files::rewrite(&self.path, &self.content, Some(self.mode))
        } else {
            svcnet_files::replace(&self.path, &self.content, self.mode)
        };
        if written.is_err() {
            _ = fs::remove_file(svcnet_files::temporary_path(&self.path));
        }
        written.map_err(|error| write_error(error, &self.path))
    }
}

/// Returns `None` for a missing file.
pub(crate) fn read(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

/// Unlike `Path::exists`, this is also true for a dangling symbolic link.
pub(crate) fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// The SHA-256 of a file, in hexadecimal.
pub(crate) fn sha256(path: &Path) -> anyhow::Result<String> {
    hash_file(path).with_context(|| format!("read {}", path.display()))
}

fn hash_file(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut chunk = vec![0; CHUNK_BYTES];

    loop {
        let length = file.read(&mut chunk)?;
        if length == 0 {
            return Ok(hex::encode(hasher.finalize()));
        }
        hasher.update(&chunk[..length]);
    }
}

pub(crate) fn have_same_content(first: &Path, second: &Path) -> anyhow::Result<bool> {
    compare(first, second).with_context(|| format!("compare {} with {}", first.display(), second.display()))
}

fn compare(first: &Path, second: &Path) -> io::Result<bool> {
    let mut first_file = File::open(first)?;
    let mut second_file = File::open(second)?;
    if first_file.metadata()?.len() != second_file.metadata()?.len() {
        return Ok(false);
    }

    let mut first_chunk = vec![0; CHUNK_BYTES];
    let mut second_chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = first_file.read(&mut first_chunk)?;
        if length == 0 {
            return Ok(true);
        }

        second_file.read_exact(&mut second_chunk[..length])?;
        if first_chunk[..length] != second_chunk[..length] {
            return Ok(false);
        }
    }
}

/// Copies a program into place. A running process keeps the file that it was started from.
pub(crate) fn replace_program(from: &Path, to: &Path) -> anyhow::Result<()> {
    let temp_path = svcnet_files::temporary_path(to);
    let replaced = copy_synced(from, &temp_path).and_then(|()| svcnet_files::rename(&temp_path, to));
    if replaced.is_err() {
        _ = fs::remove_file(&temp_path);
    }
    replaced.map_err(|error| write_error(error, to))
}

fn copy_synced(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(dir) = to.parent() {
        fs::create_dir_all(dir)?;
    }
    svcnet_files::remove(to)?;

    let mut target = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(EXECUTABLE)
        .open(to)?;
    let mut source = File::open(from)?;
    io::copy(&mut source, &mut target)?;

    // The umask must not hide the program from other users.
    target.set_permissions(Permissions::from_mode(EXECUTABLE))?;
    target.sync_all()
}

/// Atomically makes `to` a hard link to `from`, which needs no space.
pub(crate) fn replace_with_link(from: &Path, to: &Path) -> anyhow::Result<()> {
    let temp_path = svcnet_files::temporary_path(to);
    let linked = svcnet_files::remove(&temp_path)
        .and_then(|()| fs::hard_link(from, &temp_path))
        .and_then(|()| svcnet_files::rename(&temp_path, to));
    // If both names were links to one file already, the rename leaves the temporary file.
    _ = fs::remove_file(&temp_path);
    linked.map_err(|error| write_error(error, to))
}

pub(crate) fn write_error(error: io::Error, path: &Path) -> anyhow::Error {
    let remedy = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free some space there, and run this again"
        }
        io::ErrorKind::ReadOnlyFilesystem => "; mount it writable, and run this again",
        _ => "",
    };
    anyhow::anyhow!("cannot write {}: {error}{remedy}", path.display())
}

/// Removes a file or a symbolic link, if it exists.
pub(crate) fn remove_file(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if is_missing(&error) => Ok(()),
        other => other.with_context(|| format!("remove {}", path.display())),
    }
}

/// Lists a directory, ignoring errors: a missing directory is empty.
pub(crate) fn readable_entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Removes the directories in a tree that contain no files, including its root. Symbolic links are files.
pub(crate) fn remove_empty_directories(root: &Path) {
    if !fs::symlink_metadata(root).is_ok_and(|metadata| metadata.is_dir()) {
        return;
    }

    for entry in readable_entries(root) {
        remove_empty_directories(&entry.path());
    }
    _ = fs::remove_dir(root);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_program_stays_available_under_its_other_name() {
        let dir = tempfile::tempdir().unwrap();
        let new = dir.path().join("new");
        let installed = dir.path().join("svcnet");
        let old = dir.path().join("svcnet.old");

        fs::write(&new, "two").unwrap();
        fs::write(&installed, "one").unwrap();
        assert!(!have_same_content(&new, &installed).unwrap());

        replace_with_link(&installed, &old).unwrap();
        replace_with_link(&installed, &old).unwrap();
        replace_program(&new, &installed).unwrap();
        assert!(have_same_content(&new, &installed).unwrap());
        assert_eq!(fs::read(&old).unwrap(), b"one");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn directories_with_files_are_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("cni");
        fs::create_dir_all(root.join("empty/below")).unwrap();
        fs::create_dir_all(root.join("used")).unwrap();
        fs::write(root.join("used/file"), "").unwrap();

        remove_empty_directories(&root);
        assert!(!root.join("empty").exists());
        assert!(root.join("used/file").exists());
    }
}
