//! A directory that holds volumes.
//!
//! ```text
//! VOLUME_NAMESPACE_CLAIM/       a volume, whose content only pods write
//! .svcnet-id                    the marker, which DATA-DIR/directories.json records
//! .svcnet-volumes/VOLUME.json   the volume's description
//! .svcnet-trash/                see `trash`
//! ```
//!
//! Volumes are created, moved and described under the parent's lock.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_files::identity::{MARKER_FILE, Marker, Presence, Registry};
use svcnet_files::tree::{Proof, Removal, remove_tree};
use svcnet_files::{PRIVATE, if_found};
use svcnet_model::wellknown::DIRECTORIES_FILE;

use super::description::Description;
use super::directory::{MODE_PARENT, create};
use super::record::{Record, location};
use super::storage_path::volume_name;

pub(super) const DESCRIPTIONS: &str = ".svcnet-volumes";
pub(super) const TRASH: &str = ".svcnet-trash";

#[derive(Debug, Clone)]
pub(super) struct Parent {
    pub(super) data_dir: PathBuf,
    /// The path as PersistentVolumes specify it. The paths of volumes in all methods are below it.
    pub(super) path: PathBuf,
    /// The path on this host, which differs in a lab.
    pub(super) dir: PathBuf,
}

impl Parent {
    pub(super) fn new(data_dir: &Path, path: &Path) -> Self {
        Self {
            data_dir: data_dir.into(),
            path: path.into(),
            dir: location(data_dir, path),
        }
    }

    pub(super) fn of(data_dir: &Path, volume: &Path) -> Self {
        Self::new(data_dir, volume.parent().unwrap_or(volume))
    }

    pub(super) fn registry(&self) -> Registry {
        Registry::new(self.data_dir.join(DIRECTORIES_FILE))
    }

    pub(super) fn locate(&self, volume: &Path) -> PathBuf {
        self.dir.join(volume.file_name().unwrap_or_default())
    }

    pub(super) fn has(&self, volume: &Path) -> io::Result<bool> {
        is_present(&self.locate(volume))
    }

    pub(super) fn volumes(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut found = BTreeSet::new();
        for entry in if_found(fs::read_dir(&self.dir))?.into_iter().flatten() {
            let entry = entry?;
            let path = self.path.join(entry.file_name());
            if volume_name(&path).is_some() && entry.file_type()?.is_dir() {
                found.insert(path);
            }
        }
        Ok(found)
    }

    /// Returns the cause if this is not the directory that had the node's volumes.
    pub(super) fn absence(&self, record: &Record) -> io::Result<Option<String>> {
        let dir = self.dir.display();
        let mut recorded = record.volumes_in(&self.path).peekable();
        match self.registry().check(&self.dir)? {
            Presence::Present(_) => Ok(None),
            Presence::Missing(missing) => {
                // `mv OLD/* NEW` leaves the marker behind. Empty directories may be those of a kubelet.
                let has_moved_here =
                    missing.unmounted.is_none() && recorded.any(|volume| has_content(&self.locate(volume)));
                Ok((!has_moved_here).then(|| missing.to_string()))
            }
            _ if self.dir.is_symlink() && !self.dir.try_exists()? => {
                let target = fs::read_link(&self.dir)?;
                Ok(Some(format!(
                    "{dir} links to {}, which is missing",
                    target.display()
                )))
            }
            _ if recorded.peek().is_none() || Marker::read(&self.dir)?.is_some() => Ok(None),
            _ => {
                for volume in recorded {
                    if self.has(volume)? {
                        return Ok(None);
                    }
                }
                Ok(Some(format!("{dir} had volumes, but all are missing")))
            }
        }
    }

    /// Adds the remedy to the result of [`Self::absence`].
    pub(super) fn explain(&self, cause: &str) -> String {
        format!(
            "{cause}. Mount its disk, or run on the node `svcnet stop`, `svcnet restore BACKUP \
             --only-volumes` and `svcnet start`, or `svcnet start-empty {}` to continue with empty volumes",
            self.path.display()
        )
    }

    pub(super) fn require(&self, record: &Record) -> io::Result<()> {
        match self.absence(record)? {
            Some(cause) => Err(io::Error::other(self.explain(&cause))),
            None => Ok(()),
        }
    }

    pub(super) fn lock(&self) -> io::Result<File> {
        // The pods of a lab can replace any path of their node with a link.
        let root = location(&self.data_dir, Path::new("/")).canonicalize()?;
        if !self.dir.canonicalize()?.starts_with(root) {
            return Err(io::Error::other(format!(
                "{} is outside its node",
                self.dir.display()
            )));
        }

        let dir = File::open(&self.dir)?;
        dir.lock()?;
        Ok(dir)
    }

    /// Marks the directory and records it. Writes nothing if that is done already.
    pub(super) fn register(&self, record: &Record) -> io::Result<()> {
        let cluster = Some(record.cluster.as_str()).filter(|cluster| !cluster.is_empty());
        self.registry().register(&self.dir, cluster)?;
        Record::update(&self.data_dir, |record| {
            record.marked.insert(self.path.clone());
        })
    }

    /// Returns the path of a hidden folder, which need not exist. Other users may be able to write to the
    /// parent, so it must not be a link.
    pub(super) fn folder(&self, name: &str) -> io::Result<PathBuf> {
        let folder = self.dir.join(name);
        if if_found(folder.symlink_metadata())?.is_some_and(|metadata| !metadata.is_dir()) {
            return Err(io::Error::other(format!(
                "{} is not a directory: remove it",
                folder.display()
            )));
        }
        Ok(folder)
    }

    pub(super) fn description(&self, volume: &Path) -> io::Result<Description> {
        read_json(&self.description_file(volume)?)
    }

    /// Records a volume as this node's, and updates its description.
    pub(super) fn describe(&self, volume: &Path, change: impl FnOnce(&mut Description)) -> io::Result<()> {
        Record::add(&self.data_dir, volume)?;

        let before = self.description(volume)?;
        let mut description = before.clone();
        change(&mut description);
        if description == before {
            return Ok(());
        }

        let file = self.description_file(volume)?;
        let written = write_json(&file, &description);
        if written.is_err() && before.is_deleted_on_release && !description.is_deleted_on_release {
            // The disk may be full. A volume whose policy is unknown is kept.
            svcnet_files::remove(&file)?;
        }
        written
    }

    /// Deletes a recorded or described volume without the trash. That needs no free space.
    pub(super) fn delete(&self, volume: &Path, must_stop: &dyn Fn() -> bool) -> io::Result<Removal> {
        let record = Record::read(&self.data_dir)?;
        let recorded = record
            .volumes_in(&self.path)
            .map(|path| self.locate(path))
            .collect();
        let description = self.description_file(volume)?;
        let proof = match description.strip_prefix(&self.dir) {
            Ok(file) if !record.volumes.contains(volume) => Proof::File {
                root: &self.dir,
                file,
            },
            _ => Proof::Recorded(&recorded),
        };

        let removal = remove_tree(&self.locate(volume), proof, must_stop)?;
        if removal.kept_mounts.is_empty() {
            self.forget(volume)?;
        }
        Ok(removal)
    }

    /// Removes the records of a volume whose directory is gone.
    pub(super) fn forget(&self, volume: &Path) -> io::Result<()> {
        svcnet_files::remove(&self.description_file(volume)?)?;
        Record::update(&self.data_dir, |record| {
            record.volumes.remove(volume);
        })
    }

    fn description_file(&self, volume: &Path) -> io::Result<PathBuf> {
        let name = volume_name(volume).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.folder(DESCRIPTIONS)?.join(format!("{name}.json")))
    }
}

/// Whether an entry of the volumes' parent directory is one of svcnet's hidden ones.
pub fn is_metadata(name: &OsStr) -> bool {
    name == DESCRIPTIONS || name == TRASH || name.to_string_lossy().starts_with(MARKER_FILE)
}

pub(super) fn is_present(path: &Path) -> io::Result<bool> {
    Ok(if_found(path.symlink_metadata())?.is_some())
}

fn has_content(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Reads a file of a hidden folder. A missing or corrupt one yields the default, which means "unknown".
pub(super) fn read_json<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    let text = if_found(fs::read(file))?.unwrap_or_default();
    Ok(serde_json::from_slice(&text).unwrap_or_default())
}

pub(super) fn write_json(file: &Path, content: &impl Serialize) -> io::Result<()> {
    create(file.parent().unwrap_or(file), MODE_PARENT)?;
    svcnet_files::replace(file, &serde_json::to_vec(content)?, PRIVATE)
}
