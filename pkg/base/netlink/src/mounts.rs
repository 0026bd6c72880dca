//! Bind mounts of files and directories.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A recursive bind mount of a file or directory that is not attached yet. It can be created in one mount
/// namespace and attached in another.
///
/// It ignores set-user-ID bits (`nosuid`) and device nodes (`nodev`).
#[derive(Debug)]
pub struct DetachedMount(OwnedFd);

impl DetachedMount {
    /// Symbolic links in the path are followed.
    pub fn of(path: &Path, read_only: bool) -> io::Result<Self> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_RECURSIVE.cast_unsigned();

        // SAFETY: the kernel reads a NUL-terminated string.
        let opened = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
        let raw = match RawFd::try_from(opened) {
            Ok(raw) if raw >= 0 => raw,
            _ => return Err(io::Error::last_os_error()),
        };

        // SAFETY: the kernel has just opened this descriptor for us.
        let mount = Self(unsafe { OwnedFd::from_raw_fd(raw) });
        mount.restrict(read_only)?;
        Ok(mount)
    }

    fn restrict(&self, read_only: bool) -> io::Result<()> {
        let read_only = if read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        let attributes = libc::mount_attr {
            attr_set: libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | read_only,
            // /run, which holds temporary files, is mounted `noexec` on many hosts.
            attr_clr: libc::MOUNT_ATTR_NOEXEC,
            // Mounts and unmounts on the host must not propagate to the copy.
            propagation: libc::MS_PRIVATE,
            userns_fd: 0,
        };

        // SAFETY: the kernel reads an empty string and one `mount_attr` of the size given.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                self.0.as_raw_fd(),
                c"".as_ptr(),
                libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
                &raw const attributes,
                size_of::<libc::mount_attr>(),
            )
        };

        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }

    /// Attaches the mount: a file over a file, or a directory over a directory.
    pub fn attach(self, to: impl AsFd) -> io::Result<()> {
        // SAFETY: the kernel reads two empty strings.
        let result = unsafe {
            libc::syscall(
                libc::SYS_move_mount,
                self.0.as_raw_fd(),
                c"".as_ptr(),
                to.as_fd().as_raw_fd(),
                c"".as_ptr(),
                libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH,
            )
        };

        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn a_copy_made_outside_a_namespace_gets_its_place_inside() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        fs::create_dir(&from).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(from.join("file"), "text").unwrap();

        std::thread::scope(|scope| {
            scope.spawn(|| {
                let copy = DetachedMount::of(&from, true).unwrap();
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                nix::mount::mount(
                    None::<&str>,
                    "/",
                    None::<&str>,
                    nix::mount::MsFlags::MS_PRIVATE | nix::mount::MsFlags::MS_REC,
                    None::<&str>,
                )
                .unwrap();

                copy.attach(File::open(&to).unwrap()).unwrap();
                assert_eq!(fs::read_to_string(to.join("file")).unwrap(), "text");

                let error = fs::write(to.join("file"), "other").unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::ReadOnlyFilesystem);
            });
        });

        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    }
}
