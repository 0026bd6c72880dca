//! Bind mounts of files and directories.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use nix::mount::MsFlags;
use nix::sys::statvfs::{FsFlags, statvfs};
use svcnet_files::mountinfo;

/// A recursive bind mount of a file or directory that is not attached yet. It can be created in one mount
/// namespace and attached in another.
///
/// It ignores set-user-ID bits (`nosuid`) and device nodes (`nodev`).
#[derive(Debug)]
pub struct DetachedMount {
    tree: OwnedFd,
    read_only: bool,
    /// Before Linux 5.12, only an attached mount can be restricted.
    is_restricted: bool,
}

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
        let tree = unsafe { OwnedFd::from_raw_fd(raw) };
        let mut mount = Self {
            tree,
            read_only,
            is_restricted: true,
        };
        match mount.restrict() {
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => mount.is_restricted = false,
            other => other?,
        }
        Ok(mount)
    }

    fn restrict(&self) -> io::Result<()> {
        let read_only = if self.read_only {
            libc::MOUNT_ATTR_RDONLY
        } else {
            0
        };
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
                self.tree.as_raw_fd(),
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
                self.tree.as_raw_fd(),
                c"".as_ptr(),
                to.as_fd().as_raw_fd(),
                c"".as_ptr(),
                libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH,
            )
        };

        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        if self.is_restricted {
            Ok(())
        } else {
            self.restrict_attached()
        }
    }

    /// Has the effect of [`Self::restrict`], by remounting each mount of the tree.
    fn restrict_attached(&self) -> io::Result<()> {
        let descriptor = self.tree.as_raw_fd();
        let root = format!("/proc/thread-self/fd/{descriptor}");
        set_flags(Path::new(&root), MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;

        let info = fs::read_to_string(format!("/proc/thread-self/fdinfo/{descriptor}"))?;
        let root_id = info
            .lines()
            .find_map(|line| line.strip_prefix("mnt_id:"))
            .ok_or_else(|| io::Error::other("the kernel reports no mount ID"))?;
        let table = mountinfo::parse(&fs::read("/proc/thread-self/mountinfo")?);

        let mut pending = vec![(root_id.trim(), Path::new(&root))];
        while let Some((id, point)) = pending.pop() {
            let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            if self.read_only || statvfs(point)?.flags().contains(FsFlags::ST_RDONLY) {
                flags |= MsFlags::MS_RDONLY;
            }
            set_flags(point, flags)?;

            let children = table.iter().filter(|mount| mount.parent_id == id);
            pending.extend(children.map(|mount| (mount.id.as_str(), mount.point.as_path())));
        }

        Ok(())
    }
}

fn set_flags(point: &Path, flags: MsFlags) -> nix::Result<()> {
    nix::mount::mount(None::<&str>, point, None::<&str>, flags, None::<&str>)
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

    #[test]
    fn remounting_restricts_the_whole_copy_and_not_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let inner = from.join("inner");
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir(&to).unwrap();
        let is_read_only = |path: &Path| statvfs(path).unwrap().flags().contains(FsFlags::ST_RDONLY);

        std::thread::scope(|scope| {
            scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                set_flags(Path::new("/"), MsFlags::MS_PRIVATE | MsFlags::MS_REC).unwrap();
                nix::mount::mount(
                    Some("tmpfs"),
                    &inner,
                    Some("tmpfs"),
                    MsFlags::empty(),
                    None::<&str>,
                )
                .unwrap();

                let copy = DetachedMount {
                    read_only: true,
                    is_restricted: false,
                    ..DetachedMount::of(&from, false).unwrap()
                };
                copy.attach(File::open(&to).unwrap()).unwrap();

                assert!(is_read_only(&to) && is_read_only(&to.join("inner")));
                assert!(!is_read_only(&from) && !is_read_only(&inner));
            });
        });
    }
}
