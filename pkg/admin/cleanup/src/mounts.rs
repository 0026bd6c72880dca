//! Finds and removes the mounts of a kubelet.

use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use svcnet_files::mountinfo::{self, Mount};

/// Whether a mount is a bind mount of its mount point onto itself.
fn is_bound_to_itself(mount: &Mount, parent: &Mount) -> bool {
    let covered = mount.point.strip_prefix(&parent.point);
    mount.device == parent.device && covered.is_ok_and(|covered| parent.root.join(covered) == mount.root)
}

/// The mounts of a kubelet with this root directory, the innermost first. Unless the directory is on a shared
/// mount, the kubelet binds it to itself. Any other mount of the directory is the administrator's.
pub(crate) fn kubelet_mounts(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let resolved = dir.canonicalize().unwrap_or_else(|_| dir.into());
    let mounts = mountinfo::read()?;
    Ok(filter_kubelet_mounts(&mounts, &resolved))
}

fn filter_kubelet_mounts(mounts: &[Mount], dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    // Later mounts may be inside earlier ones, or cover them.
    for mount in mounts.iter().rev().filter(|mount| mount.point.starts_with(dir)) {
        let parent = mounts.iter().find(|parent| parent.id == mount.parent_id);
        if mount.point != dir || parent.is_some_and(|parent| is_bound_to_itself(mount, parent)) {
            found.push(mount.point.clone());
        }
    }

    found
}

fn mount_points() -> io::Result<Vec<PathBuf>> {
    Ok(mountinfo::read()?.into_iter().map(|mount| mount.point).collect())
}

/// Whether a path resolves to a mount point. Returns false if the mounts cannot be read.
pub(crate) fn is_mount_point(path: &Path) -> bool {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.into());
    mount_points().is_ok_and(|points| points.contains(&resolved))
}

/// Whether a directory is or contains a mount point. Returns true if the mounts cannot be read.
pub(crate) fn has_mounts(path: &Path) -> bool {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.into());
    let Ok(points) = mount_points() else {
        return true;
    };

    points.iter().any(|point| point.starts_with(&resolved))
}

/// Unmounts a path. Succeeds if the mount is already gone, for example because the removal of a peer mount
/// has propagated.
pub(crate) fn unmount(path: &Path) -> io::Result<()> {
    match umount2(path, MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n";

    fn mounts_in(lines: &str) -> Vec<PathBuf> {
        let mounts = mountinfo::parse(format!("{ROOT}{lines}").as_bytes());
        filter_kubelet_mounts(&mounts, Path::new("/var/lib/kubelet"))
    }

    #[test]
    fn a_mount_point_is_recognized_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/proc", &link).unwrap();

        assert!(is_mount_point(Path::new("/proc")));
        assert!(is_mount_point(&link));
        assert!(!is_mount_point(dir.path()));
    }

    #[test]
    fn inner_mounts_are_removed_first() {
        let lines = "2 1 8:1 /var/lib/kubelet /var/lib/kubelet rw shared:1 - ext4 /dev/sda1 rw
3 2 0:50 / /var/lib/kubelet/pods/a rw - tmpfs tmpfs rw
4 3 0:51 / /var/lib/kubelet/pods/a/b\\040c rw - tmpfs tmpfs rw
5 1 0:52 / /var/lib/kubelets/x rw - tmpfs tmpfs rw";
        let expected = [
            "/var/lib/kubelet/pods/a/b c",
            "/var/lib/kubelet/pods/a",
            "/var/lib/kubelet",
        ];
        assert_eq!(mounts_in(lines), expected.map(PathBuf::from));
    }

    #[test]
    fn the_administrators_mount_of_the_directory_stays() {
        assert!(mounts_in("2 1 8:2 / /var/lib/kubelet rw - ext4 /dev/sda2 rw").is_empty());
        assert!(mounts_in("2 1 8:1 /srv/kubelet /var/lib/kubelet rw - ext4 /dev/sda1 rw").is_empty());
    }
}
