//! Tells a directory whose disk is missing from one that is new.
//!
//! A directory with data has a [`Marker`]. A [`Registry`] outside it records the marker's ID under the
//! directory's path. The marker is written first, so a crash in between leaves a directory that is not recorded
//! yet, and never a record without its directory. Both are JSON, and readers ignore unknown fields.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use crate::disk::Disk;
use crate::{READABLE, fstab, if_found, mountinfo, parent};

/// The name of the marker in its directory. Its temporary files have this prefix too.
pub const MARKER_FILE: &str = ".svcnet-id";

/// The identity of a directory. It moves with the data, so a copy on another disk is the same directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Marker {
    /// Random, and never changed.
    pub id: String,
    /// The clusters that have stored data here, by the UID of their Namespace `kube-system`.
    #[serde(default)]
    pub clusters: BTreeSet<String>,
}

/// A file that records which directories exist. It must be outside them.
#[derive(Debug, Clone)]
pub struct Registry {
    file: PathBuf,
}

/// The record of one directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Registration {
    /// [`Marker::id`].
    pub id: String,
    pub disk: Option<Disk>,
}

/// The result of [`Registry::check`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Presence {
    /// There is no record: the directory is new, was moved here, or is that of an earlier release.
    Unrecorded,
    Present(Marker),
    /// Nothing may be written to the path.
    Missing(Missing),
}

/// Why a path does not have the expected directory. Callers add the remedy to its message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Missing {
    pub dir: PathBuf,
    /// The directory's disk, if it is known not to be mounted.
    pub unmounted: Option<Disk>,
    /// The marker of another directory that is at the path instead.
    pub other: Option<Marker>,
}

impl Marker {
    /// Returns `None` if the directory or its marker does not exist.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_json(&dir.join(MARKER_FILE))
    }

    /// Gives an existing directory a marker unless it has one, and adds `cluster` to it.
    pub fn ensure(dir: &Path, cluster: Option<&str>) -> io::Result<Self> {
        let mut marker = match Self::read(dir)? {
            Some(marker) => marker,
            None => Self::create(dir)?,
        };

        if let Some(cluster) = cluster
            && marker.clusters.insert(cluster.to_string())
        {
            marker.write(dir, |draft, path| fs::rename(draft, path))?;
        }
        Ok(marker)
    }

    fn create(dir: &Path) -> io::Result<Self> {
        let marker = Self {
            id: uuid::Uuid::new_v4().to_string(),
            clusters: BTreeSet::new(),
        };

        // Several hosts may share the directory, and the first marker must stay. NFS has no
        // RENAME_NOREPLACE, and FAT has no links.
        marker.write(dir, |draft, path| match fs::hard_link(draft, path) {
            Err(_) if !path.try_exists()? => fs::rename(draft, path),
            _ => Ok(()),
        })?;
        // A new directory must not vanish in a power failure that its record survives.
        for ancestor in dir.canonicalize()?.ancestors().skip(1) {
            _ = File::open(ancestor).and_then(|ancestor| ancestor.sync_all());
        }

        Self::read(dir)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn write(&self, dir: &Path, publish: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        let draft = dir.join(format!("{MARKER_FILE}.{}.tmp", uuid::Uuid::new_v4()));
        let published = File::create_new(&draft).and_then(|mut file| {
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            publish(&draft, &dir.join(MARKER_FILE))
        });

        published.and(crate::remove(&draft))?;
        File::open(dir)?.sync_all()
    }
}

impl Registry {
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into() }
    }

    /// Returns the records by absolute path. Symbolic links in the paths are not resolved.
    pub fn entries(&self) -> io::Result<BTreeMap<PathBuf, Registration>> {
        Ok(read_json(&self.file)?.unwrap_or_default())
    }

    /// Compares a directory with its record. Without a record, it is missing if `/etc/fstab` has an unmounted
    /// disk for it. Changes nothing.
    pub fn check(&self, dir: &Path) -> io::Result<Presence> {
        let dir = key(dir)?;
        let recorded = self.entries()?.remove(&dir);
        let found = Marker::read(&dir)?;
        if let (Some(recorded), Some(marker)) = (&recorded, &found)
            && recorded.id == marker.id
        {
            return Ok(Presence::Present(marker.clone()));
        }

        let unmounted = match (fstab::unmounted_disk(&dir)?, recorded) {
            (Some(disk), _) => Some(disk),
            (None, None) => return Ok(Presence::Unrecorded),
            (None, Some(recorded)) => {
                let mounts = mountinfo::read()?;
                recorded
                    .disk
                    .filter(|disk| !disk.is_root() && !disk.is_among(&mounts))
            }
        };
        Ok(Presence::Missing(Missing {
            dir,
            unmounted,
            other: found,
        }))
    }

    /// Marks an existing directory as [`Marker::ensure`] does, and records it in place of any other at its
    /// path. Writes nothing if both are up to date.
    pub fn register(&self, dir: &Path, cluster: Option<&str>) -> io::Result<Marker> {
        let dir = key(dir)?;
        let marker = Marker::ensure(&dir, cluster)?;
        let registration = Registration {
            id: marker.id.clone(),
            disk: Disk::of(&dir)?,
        };

        if self.entries()?.get(&dir) != Some(&registration) {
            self.update(|entries| entries.insert(dir, registration))?;
        }
        Ok(marker)
    }

    /// Removes a directory's record, and the file with the last one.
    pub fn forget(&self, dir: &Path) -> io::Result<()> {
        let dir = key(dir)?;
        if self.entries()?.contains_key(&dir) {
            self.update(|entries| entries.remove(&dir))?;
        }
        Ok(())
    }

    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<PathBuf, Registration>) -> T) -> io::Result<()> {
        let folder = parent(&self.file);
        fs::create_dir_all(folder)?;
        // Roles in separate processes may start at the same time.
        let lock = File::open(folder)?;
        lock.lock()?;

        let mut entries = self.entries()?;
        change(&mut entries);
        if entries.is_empty() {
            crate::remove(&self.file)?;
            return lock.sync_all();
        }
        crate::replace(&self.file, &serde_json::to_vec_pretty(&entries)?, READABLE)
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dir = self.dir.display();
        match (&self.unmounted, &self.other) {
            (Some(disk), _) => write!(
                f,
                "{dir} is missing: its disk {} is not mounted at {}",
                disk.source,
                disk.mount_point.display()
            ),
            (None, Some(_)) => write!(
                f,
                "{dir} was replaced by another directory: its {MARKER_FILE} differs"
            ),
            (None, None) => write!(f, "{dir} was deleted, moved or emptied: it has no {MARKER_FILE}"),
        }
    }
}

impl std::error::Error for Missing {}

fn key(dir: &Path) -> io::Result<PathBuf> {
    Ok(std::path::absolute(dir)?.components().collect())
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let parsed = fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    if_found(parsed)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_up() -> (tempfile::TempDir, Registry, PathBuf) {
        let host = tempfile::tempdir().unwrap();
        let registry = Registry::new(host.path().join("etc/directories.json"));
        let dir = host.path().join("data");
        fs::create_dir(&dir).unwrap();
        (host, registry, dir)
    }

    #[test]
    fn a_recorded_directory_is_missing_until_it_returns() {
        let (host, registry, dir) = set_up();
        assert_eq!(registry.check(&dir).unwrap(), Presence::Unrecorded);
        let marker = registry.register(&dir, Some("a")).unwrap();

        let away = host.path().join("away");
        fs::rename(&dir, &away).unwrap();
        assert!(matches!(registry.check(&dir).unwrap(), Presence::Missing(_)));
        fs::create_dir(&dir).unwrap();
        assert!(matches!(registry.check(&dir).unwrap(), Presence::Missing(_)));

        fs::rename(&away, &dir).unwrap();
        assert_eq!(
            registry.check(&dir.join("./")).unwrap(),
            Presence::Present(marker)
        );
    }

    #[test]
    fn another_directory_is_not_accepted_until_the_record_is_forgotten() {
        let (_host, registry, dir) = set_up();
        registry.register(&dir, None).unwrap();
        fs::remove_file(dir.join(MARKER_FILE)).unwrap();
        let other = Marker::ensure(&dir, None).unwrap();

        let Presence::Missing(missing) = registry.check(&dir).unwrap() else {
            panic!("the directory was accepted");
        };
        assert_eq!(missing.other, Some(other));

        registry.forget(&dir).unwrap();
        assert_eq!(registry.check(&dir).unwrap(), Presence::Unrecorded);
        assert!(!registry.file.exists());
    }

    #[test]
    fn clusters_that_share_a_directory_keep_its_first_id() {
        let (_host, _, dir) = set_up();
        let first = Marker::ensure(&dir, Some("a")).unwrap();

        assert_eq!(Marker::create(&dir).unwrap(), first);
        let second = Marker::ensure(&dir, Some("b")).unwrap();

        assert_eq!(second.id, first.id);
        assert_eq!(Vec::from_iter(second.clusters), ["a", "b"]);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn an_unreadable_record_is_an_error() {
        let (_host, registry, dir) = set_up();
        registry.register(&dir, None).unwrap();
        fs::write(&registry.file, "{").unwrap();

        let error = registry.check(&dir).unwrap_err();
        assert!(error.to_string().contains("directories.json"), "{error}");
    }
}
