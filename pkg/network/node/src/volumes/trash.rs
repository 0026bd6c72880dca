//! The released volumes of one parent directory, in its folder `.svcnet-trash`.
//!
//! ```text
//! VOLUME.NUMBER/          the data; numbers grow in the order of arrival
//! VOLUME.NUMBER.purging/  the same, once its removal has begun
//! VOLUME.NUMBER.json      its former name and its description
//! ages.json               the seconds that an agent has counted for each entry
//! ```
//!
//! The JSON file is written before the data arrives, and removed after it has left. Each change of state is
//! one rename, so an entry is either restored whole or purged.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use svcnet_files::if_found;
use svcnet_files::tree::{Proof, Removal, remove_tree};

use super::description::Description;
use super::parent::{Parent, TRASH, is_present, read_json, write_json};
use super::storage_path::volume_name;

const AGES_FILE: &str = "ages.json";

type Ages = BTreeMap<String, u64>;

pub(super) struct Trash {
    pub(super) parent: Parent,
    dir: PathBuf,
}

#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// `VOLUME.NUMBER`
    pub(super) id: String,
    pub(super) number: u64,
    /// The path that its PersistentVolume had.
    pub(super) origin: PathBuf,
    pub(super) description: Description,
    pub(super) age_seconds: u64,
    /// The data is incomplete or gone. This is certain only for this host's entries, under the parent's lock.
    pub(super) is_purging: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct EntryFile {
    directory: PathBuf,
    description: Description,
}

impl Trash {
    pub(super) fn of(parent: &Parent) -> io::Result<Self> {
        Ok(Self {
            dir: parent.folder(TRASH)?,
            parent: parent.clone(),
        })
    }

    /// Returns the entries, oldest first.
    pub(super) fn entries(&self) -> io::Result<Vec<Entry>> {
        let ages: Ages = read_json(&self.dir.join(AGES_FILE))?;
        let mut entries = Vec::new();
        for (number, volume) in self.names()? {
            let id = format!("{volume}.{number}");
            let file: EntryFile = read_json(&self.file(&id))?;
            let origin = match file.directory.file_name() {
                Some(name) if volume_name(&file.directory) == Some(&volume) => self.parent.path.join(name),
                _ => self.parent.path.join(format!("{volume}_restored")),
            };

            entries.push(Entry {
                number,
                origin,
                description: file.description,
                age_seconds: ages.get(&id).copied().unwrap_or_default(),
                is_purging: !is_present(&self.data(&id))?,
                id,
            });
        }
        Ok(entries)
    }

    /// Returns the newest entry that has the data of a volume.
    pub(super) fn find(&self, volume: &Path) -> io::Result<Option<Entry>> {
        let mut entries = self.entries()?.into_iter();
        Ok(entries.rfind(|entry| entry.origin == volume && !entry.is_purging))
    }

    pub(super) fn data(&self, id: &str) -> PathBuf {
        self.dir.join(id)
    }

    pub(super) fn purging_data(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.purging"))
    }

    /// Moves a volume here, with whatever is mounted inside it, and returns its ID. The caller holds the lock.
    pub(super) fn put(&self, volume: &Path, description: Description) -> io::Result<String> {
        // The clock only keeps numbers from repeating, and orders the entries of different parents.
        let next = self
            .names()?
            .last()
            .map_or(0, |(number, _)| number.saturating_add(1));
        let number = next.max(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        let id = format!("{}.{number}", volume_name(volume).unwrap_or_default());
        let file = EntryFile {
            directory: volume.file_name().unwrap_or_default().into(),
            description,
        };

        let moved = write_json(&self.file(&id), &file)
            .and_then(|()| fs::rename(self.parent.locate(volume), self.data(&id)));
        if let Err(error) = moved {
            svcnet_files::remove(&svcnet_files::temporary_path(&self.file(&id)))?;
            svcnet_files::remove(&self.file(&id))?;
            return Err(error);
        }

        File::open(&self.dir)?.sync_all()?;
        Ok(id)
    }

    /// Moves an entry to a path that is free. The caller holds the lock.
    pub(super) fn take(&self, id: &str, volume: &Path) -> io::Result<()> {
        svcnet_files::rename(&self.data(id), &self.parent.locate(volume))?;
        self.remove_file(id)
    }

    /// Deletes an entry, unless it has been restored. It stays while something is mounted inside it.
    pub(super) fn purge(&self, id: &str, must_stop: &dyn Fn() -> bool) -> io::Result<Removal> {
        let lock = self.parent.lock()?;
        let purging = self.purging_data(id);
        let mut data = purging.clone();
        match if_found(svcnet_files::rename(&self.data(id), &data)) {
            // Even a rename can need space. The lock then keeps out a restore.
            Err(error) if is_full(&error) && !is_present(&data)? => data = self.data(id),
            Err(error) => return Err(error),
            Ok(_) => drop(lock),
        }

        let proof = Proof::File {
            root: &self.parent.dir,
            file: &Path::new(TRASH).join(format!("{id}.json")),
        };
        let removal = remove_tree(&data, proof, must_stop);
        // There is space now, and what remains must not pass for a whole volume.
        if data != purging {
            if_found(svcnet_files::rename(&data, &purging))?;
        }

        let removal = removal?;
        if removal.kept_mounts.is_empty() {
            self.remove_file(id)?;
        }
        Ok(removal)
    }

    /// Adds to the ages of the selected entries. One that arrived since the last call starts at zero.
    pub(super) fn advance(&self, seconds: u64, is_selected: impl Fn(&Entry) -> bool) -> io::Result<()> {
        let _lock = self.parent.lock()?;
        let file = self.dir.join(AGES_FILE);
        let before: Ages = read_json(&file)?;

        let mut ages = Ages::new();
        for entry in self.entries()? {
            let is_ageing = before.contains_key(&entry.id) && is_selected(&entry);
            let added = if is_ageing { seconds } else { 0 };
            ages.insert(entry.id, entry.age_seconds.saturating_add(added));
        }

        if ages == before {
            return Ok(());
        }
        write_json(&file, &ages)
    }

    /// Returns the number and the volume of each entry, in ascending order.
    fn names(&self) -> io::Result<Vec<(u64, String)>> {
        let mut names = Vec::new();
        for entry in if_found(fs::read_dir(&self.dir))?.into_iter().flatten() {
            names.extend(entry?.file_name().to_str().and_then(parse_file_name));
        }
        names.sort_by_key(|(number, _)| *number);
        Ok(names)
    }

    fn file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.json"))
    }

    fn remove_file(&self, id: &str) -> io::Result<()> {
        svcnet_files::remove(&self.file(id))?;
        if self.names()?.is_empty() {
            svcnet_files::remove(&self.dir.join(AGES_FILE))?;
        }
        Ok(())
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

fn parse_file_name(name: &str) -> Option<(u64, String)> {
    let (volume, number) = name.strip_suffix(".json")?.rsplit_once('.')?;
    let number = number.parse().ok()?;
    volume.starts_with("pvc-").then(|| (number, volume.to_string()))
}
