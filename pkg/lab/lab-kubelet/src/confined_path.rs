//! Opens files below a directory that containers can write to. Symbolic links cannot escape it: they resolve
//! with that directory as `/`.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, mkdirat};

/// An open file or directory.
#[derive(Debug)]
pub(crate) struct ConfinedPath(OwnedFd);

impl ConfinedPath {
    /// Opens `path` below `root`. With `mode`, missing directories are created.
    pub(crate) fn open(root: &Path, path: &Path, mode: Option<u32>) -> io::Result<Self> {
        let root = File::open(root)?;
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let mut opened = openat2(&root, ".", how)?;

        let mut walked = PathBuf::new();
        for part in path.components() {
            let Component::Normal(name) = part else { continue };
            walked.push(name);
            opened = match (openat2(&root, &walked, how), mode) {
                (Err(Errno::ENOENT), Some(mode)) => {
                    mkdirat(&opened, name, Mode::S_IRWXU)?;
                    let new = openat2(&root, &walked, how)?;
                    // Set the mode regardless of the umask.
                    std::fs::set_permissions(path_of(&new), Permissions::from_mode(mode))?;
                    new
                }
                (opened, _) => opened?,
            };
        }

        Ok(Self(opened))
    }

    /// Creates an empty file in this directory, unless it exists.
    pub(crate) fn create_file(&self, name: &OsStr) -> io::Result<()> {
        let flags =
            OFlag::O_CREAT | OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        openat(&self.0, name, flags, Mode::from_bits_truncate(0o666))?;
        Ok(())
    }

    /// A path through which other processes can open the file, while this value exists.
    pub(crate) fn path(&self) -> PathBuf {
        path_of(&self.0)
    }
}

fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn read(root: &Path, path: &str) -> io::Result<String> {
        let opened = ConfinedPath::open(root, Path::new(path), None)?;
        fs::read_to_string(opened.path())
    }

    #[test]
    fn links_stay_inside() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("secret"), "host").unwrap();
        symlink(outside.path(), dir.path().join("out")).unwrap();
        symlink("/data", dir.path().join("in")).unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/a"), "1").unwrap();

        assert_eq!(read(dir.path(), "in/a").unwrap(), "1");
        assert!(read(dir.path(), "out/secret").is_err());

        assert!(ConfinedPath::open(dir.path(), Path::new("/new/dir"), None).is_err());
        let new = ConfinedPath::open(dir.path(), Path::new("/new/dir"), Some(0o777)).unwrap();
        assert_eq!(
            fs::metadata(new.path()).unwrap().permissions().mode() & 0o777,
            0o777
        );
        assert!(dir.path().join("new/dir").is_dir());
    }
}
