//! Replaces files atomically and durably: after a crash or power failure, a file has its old or its new
//! content.
//!
//! Exceptions are files that are synced otherwise or never: leases of pods (`cni::ipam`) and the journal of
//! watched objects (`runtime::watch::journal`).
//!
//! [`identity`] tells a missing directory from a new one, and [`tree`] deletes what can hold user data.
//! [`mountinfo`] lists the mounts, [`fstab`] the expected ones, and [`search_path`] finds programs.

mod compat;
mod disk;
pub mod fstab;
pub mod identity;
pub mod mountinfo;
pub mod search_path;
pub mod tree;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};

pub use compat::*;

/// Mode of files that only their owner may read: keys, tokens, and objects that the API shows to few users.
pub const PRIVATE: u32 = 0o600;
/// Mode of files that all users may read.
pub const READABLE: u32 = 0o644;

const PRIVATE_DIRECTORY: u32 = 0o700;

/// Replaces a file. Creates missing directories.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    fs::create_dir_all(parent(path))?;
    write_temporary(path, content, mode)?.sync_all()?;
    rename(&temporary_path(path), path)
}

/// Replaces a user's file and preserves its owner and symbolic links to it. Without `mode`, it also preserves
/// the mode. A new file is private.
pub fn rewrite(path: &Path, content: &[u8], mode: Option<u32>) -> io::Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    // The rename would replace a device such as /dev/null.
    if path.exists() && !path.is_file() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "it is not a regular file",
        ));
    }

    fs::create_dir_all(parent(&path))?;
    let file = write_temporary(&path, content, PRIVATE)?;
    if let Ok(existing) = fs::metadata(&path) {
        fchown(&file, Some(existing.uid()), Some(existing.gid()))?;
        file.set_permissions(mode.map_or(existing.permissions(), Permissions::from_mode))?;
    }

    file.sync_all()?;
    rename(&temporary_path(&path), &path)
}

/// Renames a file or directory within its file system, and syncs the target's directory. The content must be
/// synced already.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(parent(to))?.sync_all()
}

/// Returns the temporary path for new content: `.NAME.tmp` in the same directory. A killed process may leave
/// it behind.
pub fn temporary_path(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".tmp");
    path.with_file_name(name)
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Turns "not found" into `None`. Unlike `Path::exists`, it does not mistake other errors for absence.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes a path absolute and follows its symbolic links, even if it or their targets do not exist.
pub fn resolve(path: &Path) -> io::Result<PathBuf> {
    // A loop of links fails here with ELOOP, which bounds the recursion.
    if let Some(resolved) = if_found(path.canonicalize())? {
        return Ok(resolved);
    }
    let Some(name) = path.file_name() else {
        return std::path::absolute(path);
    };

    let dir = resolve(parent(path))?;
    match fs::read_link(dir.join(name)) {
        Ok(target) => resolve(&dir.join(target)),
        Err(_) => Ok(dir.join(name)),
    }
}

fn write_temporary(path: &Path, content: &[u8], mode: u32) -> io::Result<File> {
    let temporary = temporary_path(path);
    // A leftover may have other permissions.
    remove(&temporary)?;

    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(content)?;
    Ok(file)
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

/// Creates a directory that only its owner may enter. If it exists, it and its files become private: earlier
/// versions left them readable.
pub fn private_directory(dir: &Path) -> io::Result<()> {
    // Parent directories stay accessible.
    fs::create_dir_all(parent(dir))?;
    match DirBuilder::new().mode(PRIVATE_DIRECTORY).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => created?,
    }

    set_mode(dir, PRIVATE_DIRECTORY)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            set_mode(&entry.path(), PRIVATE)?;
        }
    }

    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let current = fs::metadata(path)?.permissions().mode() & 0o777;
    if current == mode {
        return Ok(());
    }

    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_replaced_file_has_the_mode_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/ca.key");
        replace(&path, b"old", READABLE).unwrap();
        // A killed process has left a temporary file that others can read.
        fs::write(temporary_path(&path), "half").unwrap();

        replace(&path, b"new", PRIVATE).unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(mode(&path), PRIVATE);
        assert_eq!(fs::read_dir(dir.path().join("etc")).unwrap().count(), 1);
    }

    #[test]
    fn a_rewritten_file_keeps_its_mode_and_symbolic_links_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("real.yaml");
        let link = dir.path().join("config.yaml");

        rewrite(&file, b"old", None).unwrap();
        assert_eq!(mode(&file), PRIVATE);

        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        rewrite(&link, b"new", None).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(mode(&file), 0o640);

        rewrite(&link, b"new", Some(PRIVATE)).unwrap();
        assert_eq!(mode(&file), PRIVATE);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    }

    #[test]
    fn a_link_to_a_missing_disk_is_resolved() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("mnt/disk", root.join("data")).unwrap();
        std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();

        assert_eq!(
            resolve(&root.join("data/store")).unwrap(),
            root.join("mnt/disk/store")
        );
        assert!(resolve(&root.join("loop/store")).is_err());
    }

    #[test]
    fn only_regular_files_are_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();

        assert!(rewrite(&socket, b"new", None).is_err());
        assert!(!socket.is_file());
    }

    #[test]
    fn files_of_earlier_versions_become_private() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        let journal = dir.path().join("cache/pods.journal");
        fs::create_dir(&cache).unwrap();
        fs::write(&journal, "+a 1\n").unwrap();
        set_mode(&cache, 0o755).unwrap();
        set_mode(&journal, 0o644).unwrap();

        private_directory(&cache).unwrap();

        assert_eq!(mode(&cache), 0o700);
        assert_eq!(mode(&journal), 0o600);
        assert_eq!(fs::read_to_string(&journal).unwrap(), "+a 1\n");
    }
}
