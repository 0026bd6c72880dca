//! Removes a directory tree, and can stop between its entries.
//!
//! Pods control the content. As in `fs::remove_dir_all`, each step is relative to an open directory and
//! follows no symbolic link, so replacing an entry meanwhile cannot lead out of the tree.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;

/// A directory that is being emptied.
struct Level {
    entries: Dir,
    /// Relative to the previous level.
    name: CString,
}

/// Fails with `Interrupted` once `must_stop` returns true. Another call removes the rest.
pub(super) fn remove_tree(path: &Path, must_stop: impl Fn() -> bool) -> io::Result<()> {
    let root = CString::new(path.as_os_str().as_bytes())?;
    // Use an explicit stack, because recursion would overflow on a deep tree.
    let mut levels: Vec<Level> = Vec::new();
    if let Some(level) = unlink_or_open(CWD, &root)? {
        levels.push(level);
    }

    while let Some(mut level) = levels.pop() {
        if must_stop() {
            return Err(io::ErrorKind::Interrupted.into());
        }

        let Some(entry) = level.entries.read().transpose()? else {
            let parent = match levels.last() {
                Some(parent) => parent.entries.fd()?,
                None => CWD,
            };
            match unlinkat(parent, level.name.as_c_str(), AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT) => continue,
                Err(error) => return Err(error.into()),
            }
        };

        let child = match entry.file_name().to_bytes() {
            b"." | b".." => None,
            _ => match unlink_or_open(level.entries.fd()?, entry.file_name()) {
                Err(Errno::NOENT) => None,
                result => result?,
            },
        };

        levels.push(level);
        if let Some(child) = child {
            levels.push(child);
        }
    }
    Ok(())
}

/// Opens a directory, and removes anything else.
fn unlink_or_open(parent: BorrowedFd<'_>, name: &CStr) -> Result<Option<Level>, Errno> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        result => return result.map(|()| None),
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = openat(parent, name, flags, Mode::empty())?;
    Ok(Some(Level {
        entries: Dir::new(directory)?,
        name: name.to_owned(),
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_stopped_removal_can_be_continued() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("volume");
        let files = [volume.join("a/b/first"), volume.join("a/b/second")];
        fs::create_dir_all(volume.join("a/b")).unwrap();
        for file in &files {
            fs::write(file, "").unwrap();
        }

        let stopped = remove_tree(&volume, || files.iter().any(|file| !file.exists()));
        assert_eq!(stopped.unwrap_err().kind(), io::ErrorKind::Interrupted);
        assert_eq!(files.iter().filter(|file| file.exists()).count(), 1);

        remove_tree(&volume, || false).unwrap();
        let missing = remove_tree(&volume, || false);
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn links_are_not_followed() {
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("file"), "").unwrap();
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("volume")).unwrap();
        symlink(outside.path(), directory.path().join("volume/link")).unwrap();
        symlink(outside.path(), directory.path().join("link")).unwrap();

        for name in ["volume", "link"] {
            remove_tree(&directory.path().join(name), || false).unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        assert!(outside.path().join("file").exists());
    }
}
