//! The files in `DATA-DIR/etcd`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use svcnet_files::tree::{Proof, Removal, remove_tree};
use svcnet_files::{PRIVATE, if_found};

use crate::record::{Phase, Record};

/// The name in DATA-DIR of the snapshot that `svcnet restore` leaves for an etcd.
pub const RESTORED_SNAPSHOT: &str = "restored.snapshot";
/// The content of `DATA-DIR/store/FORMAT` on a member. No release opens a store of this format, so
/// none starts an empty cluster in its place.
const RETIRED_FORMAT: &str = "svcnet-store etcd\n";
const STATE_FILE: &str = "state.json";
const SERVICE_MARKER: &str = "service";
const SERVER_LOCK: &str = "server.lock";

#[derive(Debug, Clone)]
pub struct Directory {
    data_dir: PathBuf,
    root: PathBuf,
}

/// The state of `DATA-DIR/store`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EmbeddedStore {
    Absent,
    Present,
    /// The directory has only a marker, because the objects are in etcd.
    Retired,
}

impl Directory {
    pub fn new(data_dir: &Path) -> Self {
        // etcd runs in another working directory.
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_path_buf());
        Self {
            root: data_dir.join("etcd"),
            data_dir,
        }
    }

    pub fn is_member(&self) -> bool {
        self.phase() == Some(Phase::Member)
    }

    pub fn is_excluded(&self) -> bool {
        self.phase() == Some(Phase::Excluded)
    }

    /// `None` without a state file. One that cannot be read is an error.
    pub fn read_phase(&self) -> anyhow::Result<Option<Phase>> {
        Ok(self.record()?.map(|record| record.phase))
    }

    /// Whether `DATA-DIR/store` has the objects of a cluster.
    pub fn has_embedded_store(&self) -> bool {
        self.embedded_store() == EmbeddedStore::Present
    }

    /// Whether the directory is known to be empty or to have svcnet's files. Another etcd may use the path.
    pub fn is_own(&self) -> bool {
        self.read_ownership().unwrap_or(false)
    }

    fn read_ownership(&self) -> io::Result<bool> {
        let mut is_empty = true;
        for entry in fs::read_dir(&self.root)? {
            match entry?.file_name().to_str() {
                Some(SERVICE_MARKER | STATE_FILE | SERVER_LOCK) => return Ok(true),
                // The root of a file system of its own has it.
                Some("lost+found") => {}
                _ => is_empty = false,
            }
        }
        Ok(is_empty)
    }

    /// Whether this host's etcd is running.
    pub fn is_running(&self) -> bool {
        File::open(self.lock_file())
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Whether the private etcd of a founding or a reset is running. A killed process leaves it behind.
    pub fn is_private_etcd_running(&self) -> bool {
        self.staging().is_running() || self.copy().is_running()
    }

    /// Records whether a service runs `svcnet etcd run`. Otherwise the server starts etcd.
    pub fn set_service(&self, has_service: bool) -> io::Result<()> {
        let marker = self.root.join(SERVICE_MARKER);
        if !has_service {
            return svcnet_files::remove(&marker);
        }

        self.create()?;
        svcnet_files::replace(&marker, b"", PRIVATE)
    }

    /// The file that exists once this host has begun to found or join a cluster.
    pub fn state_file(&self) -> PathBuf {
        self.root.join(STATE_FILE)
    }

    /// The content of the state file for a backup.
    pub fn state_for_backup(&self) -> anyhow::Result<Vec<u8>> {
        let mut record = self.require_record()?;
        record.phase = Phase::Restored;
        record.pending = None;
        Ok(serde_json::to_vec(&record)?)
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The directory of a cluster that is being founded.
    pub(crate) fn staging(&self) -> Self {
        self.child("founding")
    }

    /// The directory in which a reset reads a copy of this member's data.
    pub(crate) fn copy(&self) -> Self {
        self.staging().child("copy")
    }

    fn child(&self, name: &str) -> Self {
        Self {
            data_dir: self.data_dir.clone(),
            root: self.root.join(name),
        }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    pub(crate) fn tls(&self) -> PathBuf {
        self.root.join("tls")
    }

    pub(crate) fn snapshot(&self) -> PathBuf {
        self.root.join("objects.snapshot")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.root.join("etcd.log")
    }

    pub(crate) fn lock_file(&self) -> PathBuf {
        self.root.join("lock")
    }

    pub fn has_service(&self) -> bool {
        self.root.join(SERVICE_MARKER).exists()
    }

    /// Whether etcd has a write-ahead log, by which it decides whether it has run before.
    /// An unreadable log counts, because a join deletes a directory without one.
    pub(crate) fn has_data(&self) -> bool {
        match fs::read_dir(self.data().join("member/wal")) {
            Ok(mut entries) => entries.any(|entry| match entry {
                Ok(entry) => entry
                    .path()
                    .extension()
                    .is_some_and(|extension| extension == "wal"),
                Err(_) => true,
            }),
            Err(error) => !is_absence(&error),
        }
    }

    /// Whether an API server has run in the data directory.
    pub(crate) fn has_served(&self) -> bool {
        may_exist(&self.data_dir.join("pki/serving.crt"))
    }

    pub(crate) fn embedded_store(&self) -> EmbeddedStore {
        let store = self.data_dir.join("store");
        let format = store.join("FORMAT");
        if fs::read(&format).is_ok_and(|text| text == RETIRED_FORMAT.as_bytes()) {
            EmbeddedStore::Retired
        } else if may_exist(&format) || may_exist(&store.join("db")) {
            EmbeddedStore::Present
        } else {
            EmbeddedStore::Absent
        }
    }

    pub(crate) fn mark_store_as_retired(&self) -> io::Result<()> {
        let format = self.data_dir.join("store/FORMAT");
        svcnet_files::replace(&format, RETIRED_FORMAT.as_bytes(), PRIVATE)
    }

    /// `before-SECONDS`, with the current time or the next number that is not in use.
    pub(crate) fn unused_aside_name(&self) -> String {
        let mut seconds = unix_time();
        loop {
            let name = format!("before-{seconds}");
            if !self.root.join(&name).exists() && !self.data_dir.join(format!("store.{name}")).exists() {
                return name;
            }
            seconds += 1;
        }
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        if self.root.exists() {
            return Ok(());
        }

        svcnet_files::private_directory(&self.root)?;
        File::open(self.root.parent().unwrap_or(&self.root))?.sync_all()
    }

    pub(crate) fn require_own(&self) -> anyhow::Result<()> {
        let is_own = if_found(self.read_ownership())
            .with_context(|| format!("cannot read {}", self.root.display()))?;
        ensure!(
            is_own != Some(false),
            "{} has the files of another program: choose another --data-dir",
            self.root.display()
        );
        Ok(())
    }

    /// Removes a tree below this directory, if it exists. Fails if something is mounted in it.
    pub(crate) fn remove_tree(&self, path: &Path) -> anyhow::Result<()> {
        // A founding or a join begins before there is a state file.
        let file = if self.state_file().exists() {
            STATE_FILE
        } else {
            SERVER_LOCK
        };
        let proof = Proof::File {
            root: &self.root,
            file: Path::new(file),
        };
        remove_tree(path, proof, &|| false)
            .and_then(Removal::complete)
            .with_context(|| format!("cannot remove {}", path.display()))
    }

    fn phase(&self) -> Option<Phase> {
        self.read_phase().ok()?
    }

    /// `None` if there is no state file. One that cannot be read is an error.
    pub(crate) fn record(&self) -> anyhow::Result<Option<Record>> {
        let path = self.state_file();
        let bytes = match fs::read(&path) {
            Err(error) if is_absence(&error) => return Ok(None),
            bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
        };

        serde_json::from_slice(&bytes).map(Some).with_context(|| {
            format!(
                "{} is damaged, or from a newer svcnet; to discard this member, run `svcnet etcd remove` on \
                 another server, move {} away, and join again",
                path.display(),
                self.root.display()
            )
        })
    }

    pub(crate) fn require_record(&self) -> anyhow::Result<Record> {
        self.record()?.with_context(|| {
            format!(
                "{} has no managed etcd: run this on a server that was started with --cluster-init or \
                 --server, or pass its --data-dir",
                self.data_dir.display()
            )
        })
    }

    pub(crate) fn save(&self, record: &Record) -> anyhow::Result<()> {
        let _lock = self.lock_for_writing()?;
        self.write(record)
    }

    /// Changes the record without losing another process's change. Returns the result.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Record)) -> anyhow::Result<Record> {
        let _lock = self.lock_for_writing()?;
        let mut record = self.require_record()?;
        change(&mut record);
        self.write(&record)?;
        Ok(record)
    }

    fn write(&self, record: &Record) -> anyhow::Result<()> {
        let path = self.state_file();
        let content = serde_json::to_vec(record)?;
        svcnet_files::replace(&path, &content, PRIVATE)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Serializes the writers of the state file and the certificates, whose temporary files have fixed names.
    pub(crate) fn lock_for_writing(&self) -> anyhow::Result<File> {
        self.open_locked()
            .with_context(|| format!("cannot use {}", self.root.display()))
    }

    fn open_locked(&self) -> io::Result<File> {
        self.create()?;
        let directory = File::open(&self.root)?;
        directory.lock()?;
        Ok(directory)
    }

    /// Takes the lock that a running etcd holds; `None` if it is taken.
    pub(crate) fn try_lock_etcd(&self) -> anyhow::Result<Option<File>> {
        self.try_lock(&self.lock_file())
    }

    /// Takes the lock that a running server holds; `None` if it is taken.
    pub(crate) fn try_lock_server(&self) -> anyhow::Result<Option<File>> {
        self.try_lock(&self.root.join(SERVER_LOCK))
    }

    fn try_lock(&self, path: &Path) -> anyhow::Result<Option<File>> {
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(PRIVATE);
        let file = self
            .create()
            .and_then(|()| options.open(path))
            .with_context(|| format!("cannot open {}", path.display()))?;

        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock {}", path.display()))
            }
        }
    }
}

/// Unlike [`Path::exists`], this does not take an I/O error for absence.
fn may_exist(path: &Path) -> bool {
    !path.metadata().is_err_and(|error| is_absence(&error))
}

fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Moves a file or directory durably, and creates the parent of its new path.
pub(crate) fn move_to(from: &Path, to: &Path) -> anyhow::Result<()> {
    rename_and_sync(from, to).with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
}

fn rename_and_sync(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    svcnet_files::rename(from, to)?;
    File::open(from.parent().unwrap_or(from))?.sync_all()
}

pub(crate) fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::record::test_record;

    #[test]
    fn questions_create_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());

        assert!(!directory.is_member());
        assert!(!directory.is_excluded());
        assert!(!directory.is_running());

        directory.set_service(false).unwrap();
        assert!(!directory.root().exists());
    }

    #[test]
    fn the_record_is_private_and_a_damaged_one_is_not_a_missing_one() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        let record = test_record(Phase::Member, 3);

        directory.save(&record).unwrap();
        assert_eq!(directory.record().unwrap(), Some(record));
        assert_eq!(fs::metadata(directory.root()).unwrap().mode() & 0o777, 0o700);

        fs::write(directory.state_file(), "{").unwrap();
        assert!(directory.record().is_err());
    }

    #[test]
    fn the_data_of_another_etcd_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        fs::create_dir_all(directory.data().join("member")).unwrap();

        directory.remove_tree(&directory.data()).unwrap_err();
        assert!(directory.data().join("member").exists());

        directory.save(&test_record(Phase::Joining, 2)).unwrap();
        directory.remove_tree(&directory.data()).unwrap();
        assert!(!directory.data().exists());
    }

    #[test]
    fn a_backup_never_restores_a_member() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        directory.save(&test_record(Phase::Member, 3)).unwrap();

        let saved: Record = serde_json::from_slice(&directory.state_for_backup().unwrap()).unwrap();
        assert_eq!(saved, test_record(Phase::Restored, 3));
    }

    #[test]
    fn the_embedded_store_refuses_a_retired_directory() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        directory.mark_store_as_retired().unwrap();

        assert_eq!(directory.embedded_store(), EmbeddedStore::Retired);
        let opened = svcnet_store::Store::open(&dir.path().join("store"), &[]);
        assert!(matches!(opened, Err(svcnet_store::OpenError::Format { .. })));
    }

    #[test]
    fn unreadable_files_are_not_absent() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        directory.require_own().unwrap();
        assert!(!directory.has_data());

        // Not even root can read a link to itself.
        for name in ["etcd", "pki", "store"] {
            std::os::unix::fs::symlink(name, dir.path().join(name)).unwrap();
        }

        let error = directory.require_own().unwrap_err().to_string();
        assert!(error.starts_with("cannot read"), "{error}");
        assert!(!directory.is_own());
        assert!(directory.has_data());
        assert!(directory.has_served());
        assert_eq!(directory.embedded_store(), EmbeddedStore::Present);
    }
}
