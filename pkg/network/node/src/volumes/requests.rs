//! The agent's side of `svcnet volume`. Only administrators and the node's root may make these requests.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use svcnet_agent_api::Routes;

use super::description::{Description, Retained};
use super::directory::parent_of;
use super::host::Host;
use super::parent::Parent;
use super::record::Record;
use super::storage_path::{StoragePath, volume_name};
use super::trash::{Trash, is_full};

pub(super) const LIST: &str = "/inspect/volumes";
pub(super) const RECOVER: &str = "/inspect/volumes/recover";
pub(super) const PURGE: &str = "/inspect/volumes/purge";

/// A longer removal continues after the response.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub(super) struct ListRequest {
    /// Parent directories to search besides those that the node knows.
    pub(super) parents: Vec<PathBuf>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeListing {
    /// The names that the node has had.
    pub(super) names: Vec<String>,
    pub(super) items: Vec<Item>,
    pub(super) problems: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Item {
    pub(super) id: String,
    /// The path that its PersistentVolume has or had.
    pub(super) path: PathBuf,
    /// Where the data is on the host.
    pub(super) location: PathBuf,
    pub(super) is_in_trash: bool,
    pub(super) is_purging: bool,
    pub(super) expires_in_seconds: Option<u64>,
    pub(super) description: Description,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecoverRequest {
    pub(super) path: PathBuf,
    /// The entry of the trash to move there.
    pub(super) entry: Option<String>,
    /// The deleted claim whose release must no longer move the volume to the trash.
    pub(super) claim_uid: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PurgeRequest {
    pub(super) path: PathBuf,
    /// The entry of the trash to delete, instead of the directory at `path`.
    pub(super) entry: Option<String>,
}

pub(super) fn serve(host: &Host, routes: &Routes) {
    let own = host.clone();
    routes.add_for_administrators(LIST, move |request| {
        list(&own.context.data_dir, own.retention, &request)
    });

    let own = host.clone();
    routes.add_for_administrators(RECOVER, move |request| {
        let result = recover(&own.context.data_dir, &request);
        own.volume_recovered.notify_one();
        result
    });

    let own = host.clone();
    routes.add_for_administrators(PURGE, move |request| {
        let started = Instant::now();
        let must_stop = || own.context.shutdown.is_cancelled() || started.elapsed() > PURGE_TIMEOUT;
        let result = purge(&own.context.data_dir, &request, &must_stop);
        own.trash_changed.notify_one();
        result
    });
}

fn list(data_dir: &Path, retention: Duration, request: &ListRequest) -> anyhow::Result<NodeListing> {
    let record = Record::read(data_dir)?;
    let mut parents = record.all_parents();
    for parent in &request.parents {
        StoragePath::new(parent)?;
        parents.insert(parent);
    }

    let mut listing = NodeListing {
        names: record.nodes.clone(),
        ..NodeListing::default()
    };
    let mut seen = Vec::new();
    // A link gives a directory a second path. The one that volumes use comes first.
    let (used, others): (Vec<_>, Vec<_>) = parents
        .into_iter()
        .partition(|path| record.volumes_in(path).next().is_some());
    for path in used.into_iter().chain(others) {
        let parent = Parent::new(data_dir, path);
        let resolved = parent.dir.canonicalize().unwrap_or_else(|_| parent.dir.clone());
        let is_alias = seen.contains(&resolved);
        seen.push(resolved);

        if let Err(error) = listing.add(&parent, &record, retention, is_alias) {
            listing
                .problems
                .push(format!("cannot list {}: {error}", path.display()));
        }
    }
    Ok(listing)
}

impl NodeListing {
    fn add(
        &mut self,
        parent: &Parent,
        record: &Record,
        retention: Duration,
        is_alias: bool,
    ) -> io::Result<()> {
        if let Some(cause) = parent.absence(record)?
            && record.volumes_in(&parent.path).next().is_some()
        {
            self.problems.push(parent.explain(&cause));
        }

        for path in parent.volumes()? {
            if is_alias && !record.volumes.contains(&path) {
                continue;
            }
            if is_alias {
                self.items
                    .retain(|item| item.is_in_trash || item.path.file_name() != path.file_name());
            }

            self.items.push(Item {
                id: volume_name(&path).unwrap_or_default().to_string(),
                location: parent.locate(&path),
                description: parent.description(&path)?,
                path,
                ..Item::default()
            });
        }
        if is_alias {
            return Ok(());
        }

        let trash = Trash::of(parent)?;
        for entry in trash.entries()? {
            let is_ageing = record.owns(&entry.description) && !entry.is_purging;
            self.items.push(Item {
                location: trash.data(&entry.id),
                id: entry.id,
                path: entry.origin,
                is_in_trash: true,
                is_purging: entry.is_purging,
                expires_in_seconds: is_ageing.then(|| retention.as_secs().saturating_sub(entry.age_seconds)),
                description: entry.description,
            });
        }
        Ok(())
    }
}

/// Puts a volume in place for its PersistentVolume, and keeps it there.
pub(super) fn recover(data_dir: &Path, request: &RecoverRequest) -> anyhow::Result<()> {
    let path = &request.path;
    let parent = Parent::new(data_dir, parent_of(path)?.path());
    let _lock = parent.lock()?;
    let trash = Trash::of(&parent)?;

    let entry = if parent.has(path)? {
        ensure!(
            request.entry.is_none(),
            "{} exists now: run the command again",
            path.display()
        );
        None
    } else {
        let entry = match &request.entry {
            Some(id) => trash
                .entries()?
                .into_iter()
                .find(|entry| entry.id == *id && !entry.is_purging),
            // It has moved to the trash since it was listed.
            None => trash.find(path)?,
        };
        Some(entry.context("the volume has been purged")?)
    };

    parent.register(&Record::read(data_dir)?)?;
    parent.describe(path, |description| {
        if let Some(entry) = &entry {
            description.clone_from(&entry.description);
        }
        if let Some(claim_uid) = request.claim_uid.clone() {
            description.retained = Some(Retained {
                claim_uid,
                released_at: None,
            });
        }
    })?;

    if let Some(entry) = entry {
        trash.take(&entry.id, path)?;
        tracing::info!(volume = entry.id, "restored a volume from the trash");
    }
    Ok(())
}

/// Returns whether the removal is complete.
fn purge(data_dir: &Path, request: &PurgeRequest, must_stop: &dyn Fn() -> bool) -> anyhow::Result<bool> {
    let path = &request.path;
    let parent = Parent::new(data_dir, parent_of(path)?.path());
    let trash = Trash::of(&parent)?;

    let id = match &request.entry {
        Some(id) => id.clone(),
        None => {
            let _lock = parent.lock()?;
            let id = match trash.put(path, parent.description(path)?) {
                Err(error) if is_full(&error) => {
                    let removal = parent.delete(path, must_stop);
                    removal
                        .context("the removal is incomplete: run the command again")?
                        .complete()?;
                    return Ok(true);
                }
                id => id?,
            };
            parent.forget(path)?;
            id
        }
    };
    ensure!(
        trash.entries()?.iter().any(|entry| entry.id == id),
        "{id} is no longer in the trash"
    );

    tracing::info!(volume = id, "purging a volume on request");
    match trash.purge(&id, must_stop) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(false),
        removal => removal?.complete()?,
    }
    Ok(true)
}
