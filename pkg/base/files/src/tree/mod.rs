//! The only code that deletes trees which can hold user data. Clippy rejects `remove_dir_all` elsewhere.
//!
//! Pods may control the content, and a disk may be mounted at any time. So the proof of ownership is read
//! through an open directory, and each further step is relative to it, follows no symbolic link and enters
//! no mount.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, StatxFlags, open, openat, statat, statx, unlinkat};
use rustix::io::Errno;

use crate::identity::{MARKER_FILE, Marker};
use crate::{if_found, parent};

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Evidence that svcnet created a tree. A `root` is a directory above the tree, and may itself be a symbolic
/// link or a mount point.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Proof<'a> {
    /// `root` has the [`Marker`] with this ID.
    Marker { root: &'a Path, id: &'a str },
    /// `root` has `file`, a relative path that only svcnet writes. The file must be outside the tree, so that
    /// an interrupted removal can be repeated.
    File { root: &'a Path, file: &'a Path },
    /// The tree is among the paths that svcnet recorded when it created them.
    Recorded(&'a BTreeSet<PathBuf>),
}

/// The result of [`remove_tree`].
#[derive(Debug, Default, PartialEq, Eq)]
#[must_use = "mounts may have kept a part of the tree"]
#[non_exhaustive]
pub struct Removal {
    /// The mount points that remain, with their content and the directories above them.
    pub kept_mounts: Vec<PathBuf>,
}

/// Identifies a directory. A bind mount has the device of its source, so only the mount ID reveals it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Place {
    mount: u64,
    inode: u64,
}

/// A directory above the one that is open.
struct Level {
    place: Place,
    /// The subdirectory that is being emptied.
    child: OsString,
    remaining: Vec<OsString>,
    /// The number of kept mounts before `child` was entered.
    kept_before: usize,
}

/// A position in the tree. It holds one descriptor and uses no recursion, so any depth can be removed.
struct Walk<'a> {
    dir: OwnedFd,
    place: Place,
    path: PathBuf,
    must_stop: &'a dyn Fn() -> bool,
    removal: Removal,
}

impl Removal {
    /// Fails if a part of the tree remains.
    pub fn complete(self) -> io::Result<()> {
        match self.kept_mounts.first() {
            None => Ok(()),
            Some(point) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!(
                    "{} is a mount point, and was kept: unmount it first",
                    point.display()
                ),
            )),
        }
    }
}

/// Removes a file, a symbolic link or a directory tree, if it exists.
///
/// Fails with `InvalidInput` and removes nothing if the proof does not hold. Fails with `Interrupted` once
/// `must_stop` returns true; another call removes the rest.
pub fn remove_tree(path: &Path, proof: Proof<'_>, must_stop: &dyn Fn() -> bool) -> io::Result<Removal> {
    if if_found(path.symlink_metadata())?.is_none() {
        return Ok(Removal::default());
    }

    let (root, relative) = match proof {
        Proof::Marker { root, .. } | Proof::File { root, .. } => (root, path.strip_prefix(root).ok()),
        Proof::Recorded(_) => (parent(path), path.file_name().map(Path::new)),
    };
    let mut names = relative.and_then(plain_names).ok_or_else(|| unproven(path))?;
    let name = names.pop().ok_or_else(|| unproven(path))?;

    let dir = open(root, DIRECTORY, Mode::empty())?;
    if !proof.holds(&dir, path)? {
        return Err(unproven(path));
    }

    let mut walk = Walk {
        place: Place::of(&dir, OsStr::new(""))?,
        dir,
        path: root.to_path_buf(),
        must_stop,
        removal: Removal::default(),
    };
    for ancestor in names {
        if !walk.enter(ancestor)? {
            return Ok(walk.removal);
        }
    }

    if !walk.unlink(name)? {
        walk.remove_directory(name)?;
    }
    Ok(walk.removal)
}

/// Returns `None` if the path contains `..`.
fn plain_names(path: &Path) -> Option<Vec<&OsStr>> {
    path.components()
        .map(|component| match component {
            Component::Normal(name) => Some(name),
            _ => None,
        })
        .collect()
}

fn unproven(path: &Path) -> io::Error {
    let message = format!(
        "{} was kept, because nothing shows that svcnet created it",
        path.display()
    );
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

impl Proof<'_> {
    fn holds(self, root: &OwnedFd, path: &Path) -> io::Result<bool> {
        match self {
            Self::Marker { id, .. } => {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = match openat(root, MARKER_FILE, flags, Mode::empty()) {
                    Err(Errno::NOENT) => return Ok(false),
                    file => File::from(file?),
                };
                let marker: Marker = serde_json::from_str(&io::read_to_string(file)?)?;
                Ok(marker.id == id)
            }
            Self::File { file, .. } => match statat(root, file, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(_) => Ok(file.is_relative()),
                Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
                Err(error) => Err(error.into()),
            },
            Self::Recorded(paths) => Ok(paths.contains(path)),
        }
    }
}

impl Place {
    /// An empty name refers to `dir` itself. The flags avoid a request to a network share, which could hang.
    fn of(dir: &OwnedFd, name: &OsStr) -> io::Result<Self> {
        let flags = AtFlags::EMPTY_PATH
            | AtFlags::SYMLINK_NOFOLLOW
            | AtFlags::NO_AUTOMOUNT
            | AtFlags::STATX_DONT_SYNC;
        let status = statx(dir, name, flags, StatxFlags::INO | StatxFlags::MNT_ID)?;
        if status.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
            return Err(io::Error::other("detecting mounts needs Linux 5.8 or later"));
        }

        Ok(Self {
            mount: status.stx_mnt_id,
            inode: status.stx_ino,
        })
    }
}

impl Walk<'_> {
    fn remove_directory(&mut self, name: &OsStr) -> io::Result<()> {
        let mut levels = Vec::new();
        let mut remaining = vec![name.to_owned()];
        loop {
            if let Some(child) = remaining.pop() {
                let place = self.place;
                if if_found(self.enter(&child))? == Some(true) {
                    levels.push(Level {
                        place,
                        child,
                        remaining,
                        kept_before: self.removal.kept_mounts.len(),
                    });
                    remaining = self.unlink_files()?;
                }
            } else if let Some(level) = levels.pop() {
                self.leave(&level)?;
                remaining = level.remaining;
            } else {
                return Ok(());
            }
        }
    }

    /// Moves to a subdirectory. Returns false if it is a mount point.
    fn enter(&mut self, name: &OsStr) -> io::Result<bool> {
        self.check_stop()?;
        if Place::of(&self.dir, name)?.mount == self.place.mount {
            let dir = openat(&self.dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
            // Something may have been mounted since the first check.
            let place = Place::of(&dir, OsStr::new(""))?;
            if place.mount == self.place.mount {
                self.dir = dir;
                self.place = place;
                self.path.push(name);
                return Ok(true);
            }
        }

        self.removal.kept_mounts.push(self.path.join(name));
        Ok(false)
    }

    /// Moves to the parent, and removes the emptied directory unless it contains a mount.
    fn leave(&mut self, parent: &Level) -> io::Result<()> {
        let dir = openat(&self.dir, "..", DIRECTORY, Mode::empty())?;
        if Place::of(&dir, OsStr::new(""))? != parent.place {
            return Err(io::Error::other(format!(
                "{} was moved during its removal",
                self.path.display()
            )));
        }
        self.dir = dir;
        self.place = parent.place;
        self.path.pop();

        if self.removal.kept_mounts.len() > parent.kept_before {
            return Ok(());
        }
        match unlinkat(&self.dir, &parent.child, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes all entries except the subdirectories, which it returns.
    fn unlink_files(&mut self) -> io::Result<Vec<OsString>> {
        let mut directories = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && !self.unlink(name)? {
                directories.push(name.to_owned());
            }
        }
        Ok(directories)
    }

    /// Returns false for a directory.
    fn unlink(&mut self, name: &OsStr) -> io::Result<bool> {
        self.check_stop()?;
        match unlinkat(&self.dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => return Ok(false),
            Err(Errno::BUSY) if Place::of(&self.dir, name)?.mount != self.place.mount => {
                self.removal.kept_mounts.push(self.path.join(name));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    fn check_stop(&self) -> io::Result<()> {
        if (self.must_stop)() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        Ok(())
    }
}
