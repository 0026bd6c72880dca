//! The volumes of a data directory, for commands that work without its agent.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use svcnet_files::identity::{MARKER_FILE, Marker};
use svcnet_files::tree::{Proof, Removal, remove_tree};
use svcnet_files::{READABLE, if_found};

use super::directory::lost_volume_message;
use super::parent::{DESCRIPTIONS, Parent, TRASH};
use super::record::Record;
use super::storage_path::volume_name;
use super::trash::Trash;

/// What the default parent directory and all recorded ones contain. Paths are those of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inventory {
    pub volumes: Vec<Stored>,
    pub trash: Vec<Stored>,
    pub missing: Vec<Absent>,
    /// The parent directories that the data directory uses, unless they are missing.
    pub parents: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    pub path: PathBuf,
    pub is_own: bool,
    /// Whether it is the data directory's own, and in the trash or known to have the policy `Delete`.
    pub is_disposable: bool,
}

/// A missing volume, or a missing parent directory that has volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Absent {
    pub path: PathBuf,
    /// The cause and the remedy.
    pub message: String,
}

impl Inventory {
    pub fn read(data_dir: &Path) -> io::Result<Self> {
        let record = Record::read(data_dir)?;
        let used = record.used_parents();
        let mut inventory = Self::default();
        for path in record.all_parents() {
            let is_used = used.contains(path);
            match inventory.add(&Parent::new(data_dir, path), &record, is_used) {
                // Another user's default directory.
                Err(error) if !is_used && error.kind() == io::ErrorKind::PermissionDenied => {}
                Err(error) => {
                    let message = format!("cannot list the volumes in {}: {error}", path.display());
                    return Err(io::Error::new(error.kind(), message));
                }
                Ok(()) => {}
            }
        }
        Ok(inventory)
    }

    fn add(&mut self, parent: &Parent, record: &Record, is_used: bool) -> io::Result<()> {
        if let Some(cause) = parent.absence(record)? {
            if record.volumes_in(&parent.path).next().is_some() {
                self.missing.push(Absent {
                    path: parent.dir.clone(),
                    message: parent.explain(&cause),
                });
            }
            return Ok(());
        }
        if is_used && parent.dir.try_exists()? {
            self.parents.push(parent.dir.clone());
        }

        for volume in parent.volumes()? {
            self.volumes.push(Stored::read(parent, record, &volume)?);
        }
        for volume in record.volumes_in(&parent.path) {
            if !parent.has(volume)? {
                self.missing.push(Absent {
                    path: parent.locate(volume),
                    message: lost_volume_message(parent, volume)?,
                });
            }
        }

        let trash = Trash::of(parent)?;
        for entry in trash.entries()? {
            let is_own = record.owns(&entry.description);
            self.trash.push(Stored {
                path: trash.data(&entry.id),
                is_own,
                is_disposable: is_own,
            });
        }
        Ok(())
    }
}

impl Stored {
    fn read(parent: &Parent, record: &Record, volume: &Path) -> io::Result<Self> {
        let description = parent.description(volume)?;
        let is_own =
            record.volumes.contains(volume) && (description.cluster.is_empty() || record.owns(&description));
        Ok(Self {
            path: parent.locate(volume),
            is_own,
            is_disposable: is_own && description.is_deleted_on_release,
        })
    }
}

impl fmt::Display for Absent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Whether the volume with this path on the host can be restored from the trash. Needs no data directory.
pub fn is_in_trash(volume: &Path) -> io::Result<bool> {
    let dir = volume.parent().unwrap_or(volume);
    let parent = Parent {
        data_dir: PathBuf::new(),
        path: dir.into(),
        dir: dir.into(),
    };

    let entries = Trash::of(&parent)?.entries()?;
    Ok(entries
        .iter()
        .any(|entry| !entry.is_purging && volume_name(&entry.origin) == volume_name(volume)))
}

/// Deletes a disposable volume or entry of the trash, if it exists. Refuses any other path.
pub fn remove(data_dir: &Path, path: &Path) -> io::Result<Removal> {
    let record = Record::read(data_dir)?;
    for parent in record.all_parents() {
        let parent = Parent::new(data_dir, parent);
        if !path.starts_with(&parent.dir) {
            continue;
        }
        parent.require(&record)?;

        let trash = Trash::of(&parent)?;
        for entry in trash.entries()? {
            if trash.data(&entry.id) == path && record.owns(&entry.description) {
                return trash.purge(&entry.id, &|| false);
            }
        }

        let volume = record
            .volumes_in(&parent.path)
            .find(|volume| parent.locate(volume) == path);
        if let Some(volume) = volume
            && Stored::read(&parent, &record, volume)?.is_disposable
        {
            return parent.delete(volume, &|| false);
        }
    }

    if if_found(path.symlink_metadata())?.is_none() {
        return Ok(Removal::default());
    }
    let message = format!(
        "{} was kept: it is retained, or not a volume of this node",
        path.display()
    );
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Forgets one of [`Inventory::parents`]. Its hidden entries go too, unless it still has volumes or trash, or
/// another cluster uses it.
pub fn unregister(data_dir: &Path, dir: &Path) -> io::Result<()> {
    let record = Record::read(data_dir)?;
    let parent = Parent {
        dir: dir.into(),
        ..Parent::new(data_dir, dir)
    };
    parent.registry().forget(dir)?;

    let Some(mut marker) = Marker::read(dir)? else {
        return Ok(());
    };
    if !parent.volumes()?.is_empty() {
        return Ok(());
    }
    marker.clusters.remove(&record.cluster);
    if !marker.clusters.is_empty() {
        return svcnet_files::replace(&dir.join(MARKER_FILE), &serde_json::to_vec(&marker)?, READABLE);
    }
    match if_found(fs::remove_dir(dir.join(TRASH))) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => return Ok(()),
        removed => removed?,
    };

    let proof = Proof::Marker {
        root: dir,
        id: &marker.id,
    };
    remove_tree(&dir.join(DESCRIPTIONS), proof, &|| false)?.complete()?;
    svcnet_files::remove(&dir.join(MARKER_FILE))
}

/// Updates the last known reclaim policy of a volume, if the data directory owns it.
pub fn record_policy(data_dir: &Path, path: &Path, is_deleted_on_release: bool) -> io::Result<()> {
    let record = Record::read(data_dir)?;
    let parent = Parent::of(data_dir, path);
    if !record.volumes.contains(path) || !parent.has(path)? || !Stored::read(&parent, &record, path)?.is_own {
        return Ok(());
    }

    let _lock = parent.lock()?;
    parent.describe(path, |description| {
        description.is_deleted_on_release = is_deleted_on_release
    })
}

/// Accepts the parent directory of a volume that was restored from a backup, in place of any earlier one.
pub fn mark_restored(data_dir: &Path, volume: &Path) -> io::Result<()> {
    let record = Record::read(data_dir)?;
    // A backup also has the volumes of other clusters, so this does not make the volume the node's own.
    for path in record.all_parents() {
        let parent = Parent::new(data_dir, path);
        if volume.parent() == Some(&parent.dir) {
            return parent.register(&record);
        }
    }
    Parent::of(data_dir, volume).register(&record)
}
