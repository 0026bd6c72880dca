//! Tells a snapshot directory whose disk is missing from a new one.

use std::fmt;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use svcnet_files::identity::{Marker, Presence, Registry};
use svcnet_files::{PRIVATE, if_found, resolve};

use super::files::Files;
use crate::contents::NODE_KUBECONFIG;
use crate::disks;

/// The file in the data directory with the path of a snapshot directory that is not new. It covers the time in
/// which the registry lacks that directory: after an upgrade or a restore, until its disk is mounted.
const USED_SNAPSHOT_DIR: &str = "snapshot-dir.used";

/// Why nothing may be written to the directory.
#[derive(Debug)]
pub(super) struct Absent(String);

/// Creates, marks and registers the directory, or fails with [`Absent`].
pub(super) fn prepare(files: &Files<'_>, data_dir: &Path) -> anyhow::Result<()> {
    let directory = files.directory;
    let shown = directory.display();
    let registry = disks::registry(data_dir);
    let is_on_recorded_disk =
        is_on_recorded_disk(&registry, directory).with_context(|| format!("inspect {shown}"))?;
    let presence = registry
        .check(directory)
        .with_context(|| format!("inspect {shown}"))?;
    // Registering it again would accept the empty mount point of a disk that has just been unmounted.
    if is_on_recorded_disk
        && matches!(&presence, Presence::Present(marker) if marker.clusters.contains(files.cluster))
    {
        return Ok(());
    }
    let is_unrecorded = presence == Presence::Unrecorded;
    if let Some(absent) = absence(presence, files, data_dir).with_context(|| format!("inspect {shown}"))? {
        return Err(absent.into());
    }

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("create {shown}"))?;
    // The data directory's own record covers such a folder. Another would be stale after a move.
    if is_unrecorded && is_part_of(directory, data_dir).with_context(|| format!("inspect {shown}"))? {
        Marker::ensure(directory, Some(files.cluster)).with_context(|| format!("mark {shown}"))?;
        return Ok(());
    }

    registry
        .register(directory, Some(files.cluster))
        .with_context(|| format!("register {shown}"))?;
    Ok(())
}

fn is_part_of(directory: &Path, data_dir: &Path) -> io::Result<bool> {
    Ok(resolve(directory)?.starts_with(resolve(data_dir)?)
        && disks::mount_point(directory)? == disks::mount_point(data_dir)?)
}

fn is_on_recorded_disk(registry: &Registry, directory: &Path) -> io::Result<bool> {
    let current = disks::mount_point(directory)?;
    let recorded = registry.entries()?.remove(&std::path::absolute(directory)?);
    Ok(recorded
        .and_then(|entry| entry.disk)
        .is_some_and(|disk| disk.mount_point == current))
}

fn absence(presence: Presence, files: &Files<'_>, data_dir: &Path) -> io::Result<Option<Absent>> {
    let directory = files.directory;
    let cause = match presence {
        Presence::Missing(missing) if missing.unmounted.is_some() => {
            return Ok(Some(Absent(missing.to_string())));
        }
        Presence::Missing(missing) => missing.to_string(),
        Presence::Unrecorded
            if was_used(directory, data_dir)? && !is_evidently_present(directory, data_dir)? =>
        {
            format!(
                "{} has none of this server's earlier snapshots",
                directory.display()
            )
        }
        _ => return Ok(None),
    };

    // The data directory is present, so a folder in it was deleted, as to free space. And a directory with
    // this server's snapshots is the right one, even if it was copied without its marker.
    let is_usable = resolve(directory)?.starts_with(resolve(data_dir)?) || !files.list()?.is_empty();
    Ok((!is_usable).then_some(Absent(cause)))
}

/// Whether the directory has a marker, or exists on a disk of its own.
fn is_evidently_present(directory: &Path, data_dir: &Path) -> io::Result<bool> {
    if Marker::read(directory)?.is_some() {
        return Ok(true);
    }
    Ok(directory.try_exists()? && !resolve(data_dir)?.starts_with(disks::mount_point(directory)?))
}

/// Whether a node has run in the data directory without marking it, as that of an earlier release or another
/// host.
pub(super) fn is_inherited(data_dir: &Path) -> io::Result<bool> {
    let is_marked = Marker::read(data_dir)?.is_some_and(|marker| !marker.clusters.is_empty());
    Ok(!is_marked && data_dir.join(NODE_KUBECONFIG).try_exists()?)
}

fn was_used(directory: &Path, data_dir: &Path) -> io::Result<bool> {
    let used = if_found(fs::read(data_dir.join(USED_SNAPSHOT_DIR)))?;
    Ok(used.as_deref() == Some(directory.as_os_str().as_bytes()))
}

pub(super) fn record_use(directory: &Path, data_dir: &Path) -> io::Result<()> {
    svcnet_files::replace(
        &data_dir.join(USED_SNAPSHOT_DIR),
        directory.as_os_str().as_bytes(),
        PRIVATE,
    )
}

impl fmt::Display for Absent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Absent {}
