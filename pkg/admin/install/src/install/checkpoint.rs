//! Saves the state before an installation, and returns to it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, SystemTime};

use svcnet_programs::Directory;

use super::DEFAULT_READY_TIMEOUT;
use super::desired::Desired;
use super::observed::{InstalledBinary, Observed};
use super::plan::{FileOperation, Plan};
use crate::host::disk::{self, DesiredFile};
use crate::host::record::{Checkpoint, SavedBinary, SavedFile, boot_id};
use crate::host::services::{Unit, Verb};
use crate::host::{Host, readiness, unit_files};

/// After this time, a rollback would probably undo changes that the user has made since.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the checkpoint for a plan, and links the binary that the plan replaces.
///
/// After an interruption, the files on the disk are not known to work, so the earlier checkpoint stays. It is
/// only replaced if the host has booted from those files, has used them for long, and is ready.
pub(super) fn take(
    host: &Host,
    desired: &Desired,
    observed: &Observed,
    plan: &Plan,
) -> anyhow::Result<Checkpoint> {
    let previous = host.record.as_ref().and_then(|record| record.checkpoint.clone());
    let is_healthy =
        observed.is_ready && (observed.is_kubelet_ready || !observed.running.contains(&Unit::Kubelet));

    let mut checkpoint = match previous {
        Some(previous) if !is_healthy || !is_outdated(&previous) => previous,
        _ => Checkpoint {
            boot: boot_id(),
            taken: Some(SystemTime::now()),
            runtime: observed.runtime.clone(),
            running: observed.running.clone(),
            was_kubelet_ready: observed.is_kubelet_ready,
            was_member: observed.etcd.is_member,
            ..Checkpoint::default()
        },
    };

    if desired.replaces_etcd && observed.etcd.is_member {
        checkpoint.replaces_etcd = true;
    }

    for operation in &plan.files {
        match operation {
            FileOperation::InstallBinary(path) if checkpoint.binary == SavedBinary::Unchanged => {
                checkpoint.binary = SavedBinary::Absent;
                if observed.binary == InstalledBinary::Other {
                    disk::replace_with_link(path, &host.paths.old_binary())?;
                    checkpoint.binary = SavedBinary::Linked;
                }
            }
            FileOperation::WriteSettings { file, .. } | FileOperation::WriteUnit(file) => {
                save_file(&mut checkpoint, file, observed);
            }
            _ => {}
        }
    }

    Ok(checkpoint)
}

fn is_outdated(checkpoint: &Checkpoint) -> bool {
    let age = checkpoint.taken.and_then(|taken| taken.elapsed().ok());
    checkpoint.boot != boot_id() && age.is_some_and(|age| age > CHECKPOINT_AGE_MAX)
}

fn save_file(checkpoint: &mut Checkpoint, file: &DesiredFile, observed: &Observed) {
    if checkpoint.files.iter().any(|saved| saved.path == file.path) {
        return;
    }

    let metadata = fs::metadata(&file.path);
    checkpoint.files.push(SavedFile {
        path: file.path.clone(),
        content: observed.files.get(&file.path).cloned(),
        mode: metadata.map_or(file.mode, |metadata| metadata.permissions().mode() & 0o777),
    });
}

/// Whether a failure of this service is a regression. Otherwise, a rollback would not help.
pub(super) fn was_working(checkpoint: &Checkpoint, unit: Unit) -> bool {
    match unit {
        Unit::Kubelet => checkpoint.was_kubelet_ready,
        // An etcd that keeps its program has failed for another reason.
        Unit::Etcd => checkpoint.replaces_etcd && checkpoint.running.contains(&unit),
        _ => checkpoint.running.contains(&unit),
    }
}

/// Restores the binary, the runtime and the files, and removes the services that are new.
pub(super) fn restore_files(host: &Host, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    for unit in Unit::ALL.into_iter().rev() {
        if is_new(host, checkpoint, unit) && host.init.is_installed(unit) {
            // A unit that was written, but not loaded yet, cannot be stopped.
            _ = host.init.control(Verb::Stop, unit);
            host.init.disable(unit)?;
        }
    }

    // The binary comes first, because that frees space.
    match checkpoint.binary {
        SavedBinary::Unchanged => {}
        SavedBinary::Absent => disk::remove_file(&host.paths.binary())?,
        SavedBinary::Linked => disk::replace_with_link(&host.paths.old_binary(), &host.paths.binary())?,
    }

    restore_runtime(host, checkpoint)?;

    for saved in &checkpoint.files {
        match &saved.content {
            None => disk::remove_file(&saved.path)?,
            Some(content) if disk::read(&saved.path)?.as_ref() == Some(content) => {}
            Some(content) => DesiredFile::new(&saved.path, content.clone(), saved.mode).write()?,
        }
    }
    for dir in unit_files::scope_files()
        .iter()
        .filter_map(|file| file.path.parent())
    {
        disk::remove_empty_directories(dir);
    }

    host.init.reload()
}

fn is_new(host: &Host, checkpoint: &Checkpoint, unit: Unit) -> bool {
    let path = host.init.unit_file(unit);
    checkpoint
        .files
        .iter()
        .any(|saved| saved.content.is_none() && Some(&saved.path) == path.as_ref())
}

fn restore_runtime(host: &Host, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    let directory = Directory::standard();
    if !directory.path().exists() {
        return Ok(());
    }

    directory.activate(checkpoint.runtime.as_ref())?;

    let link = host.paths.kubectl();
    let is_own = fs::read_link(&link).is_ok_and(|target| target.starts_with(directory.path()));
    if is_own && !link.exists() {
        disk::remove_file(&link)?;
    }

    Ok(())
}

/// Restarts the services of the checkpoint, and waits for them. They get the default timeout, even if the
/// failed installation had a shorter one.
pub(super) fn restart_services(host: &Host, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    let own = host.own_binary();
    let has_keeper = host.binary_at(&host.paths.binary()).has_command("stop-keeper");

    for &unit in &checkpoint.running {
        if unit == Unit::Etcd && !checkpoint.replaces_etcd {
            continue;
        }

        if unit.is_main() && !has_keeper {
            // The restored version cannot take over from a keeper (the process that serves clients during a
            // restart), and needs its ports.
            host.init.control(Verb::Stop, unit)?;
            _ = own.output(&mut own.command(&["stop-keeper"]));
        }
        host.init.control(Verb::Restart, unit)?;
    }

    readiness::wait(host, DEFAULT_READY_TIMEOUT, checkpoint.was_kubelet_ready)
}
