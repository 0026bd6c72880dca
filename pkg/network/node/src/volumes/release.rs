//! Compares the directories of this node with their PersistentVolumes. It keeps their descriptions current,
//! and moves released volumes to the trash.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use svcnet_model::read::volume::Phase;
use svcnet_runtime::task::spawn_blocking;

use super::api::{self, Observed};
use super::description::Description;
use super::host::Host;
use super::parent::Parent;
use super::record::Record;
use super::trash::{Trash, is_full};

/// What happens to a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// It is not this node's to change, or its pod waits for it.
    Leave,
    Describe,
    Trash,
    /// It is gone, and no volume needs it.
    Forget,
}

/// Checks all directories, and returns the errors.
pub(super) async fn check_all(host: &Host) -> anyhow::Result<Vec<anyhow::Error>> {
    let data_dir = host.context.data_dir.clone();
    let (paths, has_parents) = spawn_blocking(move || {
        let record = Record::read(&data_dir)?;
        let paths = &record.list(&data_dir) | &record.volumes;
        io::Result::Ok((paths, !record.marked.is_empty()))
    })
    .await??;

    // A disk with trash may have appeared.
    if has_parents {
        host.trash_changed.notify_one();
    }
    if !paths.is_empty() {
        host.identify().await?;
    }

    let mut errors = Vec::new();
    for path in paths {
        let checked = check(host, path.clone()).await;
        errors.extend(checked.with_context(|| path.display().to_string()).err());
    }
    Ok(errors)
}

async fn check(host: &Host, path: PathBuf) -> anyhow::Result<()> {
    let client = &host.context.client;
    let observed = api::volume_of(client, &path).await?;

    let context = host.context.clone();
    let volume = observed.clone();
    let action = spawn_blocking(move || {
        apply(&context.data_dir, &path, volume.as_ref(), &|| {
            context.shutdown.is_cancelled()
        })
    })
    .await??;

    match (action, observed) {
        (Action::Describe, Some(observed)) => api::confirm_directory(client, &observed).await,
        (Action::Trash, Some(observed)) => {
            host.trash_changed.notify_one();
            // An older server refuses this, and deletes the volume itself after a delay.
            if let Err(error) = api::delete(client, api::VOLUMES, &observed.metadata).await {
                tracing::debug!(%error, "cannot delete a released volume");
            }
        }
        _ => {}
    }
    Ok(())
}

/// Decides on a directory. `description` is `None` if the directory is missing.
///
/// A volume must release its directory explicitly, so that a server that lost it, or was restored from an
/// older backup, deletes nothing. A directory of that name on any other node has different data.
fn plan(
    record: &Record,
    path: &Path,
    description: Option<&Description>,
    observed: Option<&Observed>,
) -> Action {
    let observed = observed.filter(|observed| observed.volume.path.as_deref().map(Path::new) == Some(path));
    let node = observed.and_then(|observed| observed.volume.provisioned_on.as_ref());
    let is_released = observed.is_some_and(|observed| observed.volume.phase == Phase::Released);

    let Some(description) = description else {
        let is_needed = node.is_some_and(|node| record.nodes.contains(node)) && !is_released;
        return if is_needed { Action::Leave } else { Action::Forget };
    };
    let Some(observed) = observed.filter(|_| node.is_some() && node == record.nodes.last()) else {
        return Action::Leave;
    };

    if description.is_of_other_cluster(&record.cluster) && observed.volume.phase != Phase::Bound {
        Action::Leave
    } else if is_released && observed.volume.is_deleted_on_release && !description.overrides(observed) {
        Action::Trash
    } else {
        Action::Describe
    }
}

/// Plans and applies under the parent's lock, so that a restore cannot come in between.
pub(super) fn apply(
    data_dir: &Path,
    path: &Path,
    observed: Option<&Observed>,
    must_stop: &dyn Fn() -> bool,
) -> io::Result<Action> {
    let parent = Parent::of(data_dir, path);
    let _lock = svcnet_files::if_found(parent.lock())?;
    let record = Record::read(data_dir)?;
    let is_retained = observed.is_some_and(|Observed { volume, .. }| {
        !volume.is_deleted_on_release
            && volume.path.as_deref() == path.to_str()
            && volume.provisioned_on.as_ref() == record.nodes.last()
    });
    // A node may not read the volumes of its former names, so it cannot tell whether they still exist.
    let may_be_needed = is_retained || (observed.is_none() && record.nodes.len() > 1);
    let description = match parent.has(path)? {
        true if parent.absence(&record)?.is_some() => return Ok(Action::Leave),
        true => Some(parent.description(path)?),
        // Backups and `svcnet status` must still notice that its disk is missing.
        false if may_be_needed && parent.absence(&record)?.is_some() => return Ok(Action::Leave),
        false => None,
    };

    let action = plan(&record, path, description.as_ref(), observed);
    match (action, description, observed) {
        (Action::Forget, ..) => parent.forget(path)?,
        (Action::Describe, _, Some(observed)) => {
            parent.describe(path, |description| description.update(&record.cluster, observed))?;
            parent.register(&record)?;
        }
        (Action::Trash, Some(mut description), Some(observed)) => {
            description.update(&record.cluster, observed);
            discard(&parent, &record, path, description, must_stop)?;
        }
        _ => {}
    }
    Ok(action)
}

fn discard(
    parent: &Parent,
    record: &Record,
    path: &Path,
    description: Description,
    must_stop: &dyn Fn() -> bool,
) -> io::Result<()> {
    let trash = Trash::of(parent)?;
    let claim = description.claim.clone();
    match trash.put(path, description) {
        Ok(volume) => {
            tracing::info!(volume, claim, "moved the volume of a deleted claim to the trash");
            parent.register(record)?;
        }
        // Deleting a claim must free a full disk. This volume would be the next to be purged.
        Err(error) if is_full(&error) && trash.entries()?.iter().all(|entry| entry.is_purging) => {
            parent.delete(path, must_stop)?.complete()?;
            tracing::warn!(
                claim,
                "deleted the volume of a deleted claim, because its disk is full"
            );
        }
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return Err(io::Error::other(
                "the released volume is a mount point, and was kept: unmount it",
            ));
        }
        Err(error) => return Err(error),
    }
    parent.forget(path)
}
