//! Keeps backups, snapshots and restores from writing below the mount point of a missing disk.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use svcnet_files::identity::{Disk, Marker, Registry};
use svcnet_files::{fstab, mountinfo, resolve};
use svcnet_model::wellknown::DIRECTORIES_FILE;

use crate::contents::HOST_REGISTRY;

/// Mount points that depend only on how the operating system was installed.
const SYSTEM_PARTITIONS: [&str; 7] = ["/", "/etc", "/tmp", "/usr", "/usr/local", "/var", "/var/lib"];

/// The record of the volume and snapshot directories.
pub(crate) fn registry(data_dir: &Path) -> Registry {
    Registry::new(data_dir.join(DIRECTORIES_FILE))
}

/// Fails if a new file would not be on the disk that belongs at its path.
pub fn require_destination(file: &Path, data_dir: Option<&Path>) -> anyhow::Result<()> {
    if let Some(disk) = unmounted(file, data_dir)? {
        bail!(
            "{} was not written, because its disk {} is not mounted at {}: mount it, or choose another path",
            file.display(),
            disk.source,
            disk.mount_point.display()
        );
    }
    Ok(())
}

/// The disk that `/etc/fstab` or svcnet's records expect at or above a path, if it is not mounted.
pub(crate) fn unmounted(path: &Path, data_dir: Option<&Path>) -> anyhow::Result<Option<Disk>> {
    find_unmounted(path, data_dir).with_context(|| format!("find the disk of {}", path.display()))
}

fn find_unmounted(path: &Path, data_dir: Option<&Path>) -> io::Result<Option<Disk>> {
    let path = resolve(path)?;
    if let Some(disk) = fstab::unmounted_disk(&path)? {
        return Ok(Some(disk));
    }

    let mounted = mount_point(&path)?;
    for registry in data_dir
        .map(registry)
        .into_iter()
        .chain([Registry::new(HOST_REGISTRY)])
    {
        let entries = match registry.entries() {
            // Any user with a kubeconfig may download a snapshot.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
            entries => entries?,
        };
        for (dir, registration) in entries {
            // A directory that has its marker was moved off that disk.
            if let Some(disk) = registration.disk
                && path.starts_with(&disk.mount_point)
                && !mounted.starts_with(&disk.mount_point)
                && !is_system_partition(&disk.mount_point)
                && Marker::read(&dir)?.is_none()
            {
                return Ok(Some(disk));
            }
        }
    }
    Ok(None)
}

/// The mount point of the file system that has a path, or would have it.
pub(crate) fn mount_point(path: &Path) -> io::Result<PathBuf> {
    let path = resolve(path)?;
    let point = mountinfo::read()?
        .into_iter()
        .map(|mount| mount.point)
        .filter(|point| path.starts_with(point))
        .max_by_key(|point| point.components().count());
    Ok(point.unwrap_or_else(|| "/".into()))
}

pub(crate) fn is_system_partition(mount_point: &Path) -> bool {
    SYSTEM_PARTITIONS
        .iter()
        .any(|point| mount_point == Path::new(point))
}
