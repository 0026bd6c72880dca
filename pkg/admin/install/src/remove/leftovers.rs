//! Removes the processes and mounts that svcnet's containerd has left. After a successful cleanup, they
//! belong to containers that were not the kubelet's, or to a containerd that was started by hand.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_files::mountinfo::{self, Mount};
use svcnet_programs::Directory;

use crate::host::disk;

/// Kills containerd, its shims and their containers, and unmounts everything below `directories`, so that
/// a recursive removal cannot cross a mount point.
pub(super) fn kill_and_unmount(directories: &[PathBuf]) -> anyhow::Result<()> {
    for pid in runtime_processes() {
        // A container exits with its first process, which is a child of its shim.
        for child in children(pid) {
            _ = kill(child, Signal::SIGKILL);
        }
        _ = kill(pid, Signal::SIGKILL);
    }

    let table = mountinfo::read().context("read /proc/self/mountinfo")?;
    for dir in directories {
        let Ok(dir) = fs::canonicalize(dir) else { continue };
        for mount in mounts_below(&table, &dir).iter().rev() {
            match umount2(mount, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
                // The mount may have been detached together with its parent.
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
                Err(error) => return Err(error).with_context(|| format!("unmount {}", mount.display())),
            }
        }
    }

    Ok(())
}

/// The processes of svcnet's containerd and shims. kubectl is left alone.
fn runtime_processes() -> Vec<Pid> {
    let Ok(root) = fs::canonicalize(Directory::standard().path()) else {
        return Vec::new();
    };

    let mut pids = Vec::new();
    for entry in disk::readable_entries(Path::new("/proc")) {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };
        let Ok(program) = fs::read_link(entry.path().join("exe")) else {
            continue;
        };

        let name = program.file_name().unwrap_or_default().to_string_lossy();
        if program.starts_with(&root) && name.starts_with("containerd") && shares_pid_namespace(&entry.path())
        {
            pids.push(Pid::from_raw(pid));
        }
    }
    pids
}

/// Whether a process is in this PID namespace. A container may have its own installation at the same paths.
fn shares_pid_namespace(process: &Path) -> bool {
    fs::read_link(process.join("ns/pid")).ok() == fs::read_link("/proc/self/ns/pid").ok()
}

fn children(pid: Pid) -> Vec<Pid> {
    let mut children = Vec::new();
    for task in disk::readable_entries(Path::new(&format!("/proc/{pid}/task"))) {
        let list = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        children.extend(
            list.split_whitespace()
                .filter_map(|pid| pid.parse().ok())
                .map(Pid::from_raw),
        );
    }

    children
}

/// The mount points strictly below a directory, in the order of mounting.
fn mounts_below(table: &[Mount], dir: &Path) -> Vec<PathBuf> {
    table
        .iter()
        .map(|mount| mount.point.clone())
        .filter(|mount| mount.starts_with(dir) && mount != dir)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_itself_and_its_siblings_stay_mounted() {
        let table = b"1 0 8:1 / /my\\040data/containerd rw - ext4 /dev/sdb rw\n\
            2 1 0:2 / /my\\040data/containerd/a/rootfs rw - overlay overlay rw\n\
            3 0 0:3 / /my\\040data/containerd2 rw - tmpfs tmpfs rw\n";
        let mounts = mounts_below(&mountinfo::parse(table), Path::new("/my data/containerd"));
        assert_eq!(mounts, [Path::new("/my data/containerd/a/rootfs")]);
    }
}
