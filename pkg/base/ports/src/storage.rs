//! The ledger's file, which the processes of a node share.
//!
//! A process locks the directory, reads the file if it has changed, and replaces it atomically. A change that
//! a reboot makes obsolete goes to a second file, which is not synced. While the disk is full, the ledger goes
//! to the run directory instead, where it still survives a restart. The copy with the highest generation
//! applies.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::ledger::Ledger;

/// The directory of the ledger, in the data directory.
pub const DIRECTORY: &str = "ports";
/// The timeout for the lock, so that a process that is stopped while it holds the lock does not block the
/// others.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL: Duration = Duration::from_millis(5);

/// Where the ledger is while the data directory cannot be written.
pub fn fallback_file(run_dir: &Path) -> PathBuf {
    run_dir.join("ports.json")
}

pub(crate) struct Storage {
    directory: PathBuf,
    durable: LedgerFile,
    unsynced: LedgerFile,
    fallback: LedgerFile,
    /// Whether `durable` is unreadable, although a copy has been loaded.
    has_damaged_file: bool,
}

/// A file, and which version of it has been read.
struct LedgerFile {
    path: PathBuf,
    stamp: Option<Stamp>,
}

/// The metadata by which a change of the file is detected.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    size: u64,
    mtime: i64,
    mtime_nsec: i64,
}

impl Storage {
    pub(crate) fn new(data_dir: &Path, run_dir: &Path) -> Self {
        let directory = data_dir.join(DIRECTORY);
        Self {
            durable: LedgerFile::new(directory.join("ledger.json")),
            unsynced: LedgerFile::new(directory.join("unsynced.json")),
            fallback: LedgerFile::new(fallback_file(run_dir)),
            has_damaged_file: false,
            directory,
        }
    }

    /// Whether a reboot would lose the ledger, unless it is saved again.
    pub(crate) fn needs_repair(&self) -> bool {
        self.has_damaged_file
    }

    pub(crate) fn create_directory(&self) {
        // `save` reports the failure.
        _ = fs::create_dir_all(&self.directory);
    }

    /// Excludes other processes until the result is dropped. Without the directory there is nothing to lock.
    pub(crate) fn lock(&self) -> anyhow::Result<Option<File>> {
        let Ok(directory) = File::open(&self.directory) else {
            return Ok(None);
        };

        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match directory.try_lock() {
                Ok(()) => return Ok(Some(directory)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_POLL),
                Err(TryLockError::WouldBlock) => {
                    anyhow::bail!(
                        "another process has locked {}: try again",
                        self.directory.display()
                    )
                }
                // The file system has no locks.
                Err(TryLockError::Error(_)) => return Ok(None),
            }
        }
    }

    /// Returns the newest ledger that was written since the last call, if any.
    pub(crate) fn load(&mut self) -> anyhow::Result<Option<Ledger>> {
        let durable = self.durable.load();
        // A power failure may have damaged these.
        let copies = [self.unsynced.load(), self.fallback.load()];
        let newest_copy = copies
            .into_iter()
            .filter_map(|copy| copy.ok().flatten())
            .max_by_key(|copy| copy.generation);

        match (durable, newest_copy) {
            (Ok(Some(durable)), Some(copy)) if durable.generation >= copy.generation => Ok(Some(durable)),
            (Err(error), Some(copy)) => {
                let error = format!("{error:#}");
                tracing::warn!(
                    error,
                    "the record of the node's ports is unreadable: using its copy"
                );
                self.has_damaged_file = true;
                Ok(Some(copy))
            }
            (Ok(_), Some(copy)) => Ok(Some(copy)),
            (durable, None) => durable,
        }
    }

    /// Fails unless the ledger will survive a reboot.
    pub(crate) fn save(&mut self, ledger: &Ledger) -> anyhow::Result<()> {
        let content = serde_json::to_vec(ledger)?;
        let saved = self.durable.save(&content);
        if saved.is_ok() {
            self.has_damaged_file = false;
            _ = svcnet_files::remove(&self.unsynced.path);
            _ = svcnet_files::remove(&self.fallback.path);
        } else {
            _ = self.fallback.save(&content);
        }
        saved.with_context(|| format!("write {}", self.durable.path.display()))
    }

    /// Like [`Self::save`], but a reboot may restore the previous ledger. It does not wait for the disk.
    pub(crate) fn save_until_reboot(&mut self, ledger: &Ledger) -> anyhow::Result<()> {
        let content = serde_json::to_vec(ledger)?;
        if self.unsynced.save_unsynced(&content).is_err() {
            return self.save(ledger);
        }
        Ok(())
    }
}

impl LedgerFile {
    fn new(path: PathBuf) -> Self {
        Self { path, stamp: None }
    }

    fn current_stamp(&self) -> io::Result<Stamp> {
        let file = fs::metadata(&self.path)?;
        Ok(Stamp {
            inode: file.ino(),
            size: file.size(),
            mtime: file.mtime(),
            mtime_nsec: file.mtime_nsec(),
        })
    }

    fn load(&mut self) -> anyhow::Result<Option<Ledger>> {
        let context = format!("read {}", self.path.display());
        let stamp = match self.current_stamp() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            stamp => stamp.context(context.clone())?,
        };
        if self.stamp == Some(stamp) {
            return Ok(None);
        }
        self.stamp = Some(stamp);

        let content = fs::read(&self.path).context(context.clone())?;
        serde_json::from_slice(&content).map(Some).context(context)
    }

    fn save(&mut self, content: &[u8]) -> io::Result<()> {
        svcnet_files::replace(&self.path, content, svcnet_files::PRIVATE)?;
        self.stamp = self.current_stamp().ok();
        Ok(())
    }

    /// Like [`Self::save`], but a power failure may leave the file empty.
    fn save_unsynced(&mut self, content: &[u8]) -> io::Result<()> {
        let temporary = svcnet_files::temporary_path(&self.path);
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(svcnet_files::PRIVATE)
            .open(&temporary)?;
        file.write_all(content)?;
        replace_without_flush(&temporary, &self.path)?;

        self.stamp = self.current_stamp().ok();
        Ok(())
    }
}

/// Replaces a file atomically. ext4 writes a file to the disk when it is renamed over another
/// (`auto_da_alloc`), but not when the two are exchanged.
fn replace_without_flush(temporary: &Path, path: &Path) -> io::Result<()> {
    #[cfg(target_env = "gnu")]
    {
        use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

        // This fails for the first version of the file, and on some file systems.
        if renameat2(AT_FDCWD, temporary, AT_FDCWD, path, RenameFlags::RENAME_EXCHANGE).is_ok() {
            return fs::remove_file(temporary);
        }
    }
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(generation: u64) -> Ledger {
        Ledger {
            generation,
            ..Ledger::default()
        }
    }

    fn open(root: &Path) -> Storage {
        Storage::new(&root.join("data"), &root.join("run"))
    }

    #[test]
    fn a_power_failure_restores_the_last_durable_ledger() {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = open(dir.path());
        storage.save(&ledger(1)).unwrap();

        storage.save_until_reboot(&ledger(2)).unwrap();
        let mut with_other_run_dir = Storage::new(&dir.path().join("data"), &dir.path().join("other"));
        assert_eq!(with_other_run_dir.load().unwrap(), Some(ledger(2)));

        fs::write(&storage.unsynced.path, "").unwrap();
        assert_eq!(open(dir.path()).load().unwrap(), Some(ledger(1)));
    }

    #[test]
    fn a_copy_does_not_hide_a_damaged_ledger() {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = open(dir.path());
        storage.save(&ledger(1)).unwrap();
        storage.save_until_reboot(&ledger(2)).unwrap();
        fs::write(&storage.durable.path, "{").unwrap();

        let mut restarted = open(dir.path());
        assert_eq!(restarted.load().unwrap(), Some(ledger(2)));
        assert!(restarted.needs_repair());

        restarted.save(&ledger(2)).unwrap();
        assert!(!restarted.needs_repair());
    }

    #[test]
    fn another_process_reads_each_unsynced_ledger() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = open(dir.path());
        let mut reader = open(dir.path());
        writer.create_directory();

        for generation in 1..=3 {
            writer.save_until_reboot(&ledger(generation)).unwrap();
            assert_eq!(reader.load().unwrap(), Some(ledger(generation)));
            assert_eq!(fs::read_dir(&writer.directory).unwrap().count(), 1);
        }
    }

    #[test]
    fn the_ledger_survives_an_unwritable_disk_and_a_damaged_file_is_reported_once() {
        let dir = tempfile::tempdir().unwrap();

        let mut storage = open(dir.path());
        assert_eq!(storage.load().unwrap(), None);

        storage.save(&ledger(1)).unwrap();
        assert_eq!(storage.load().unwrap(), None, "its own write is no news");

        let temporary_file = svcnet_files::temporary_path(&storage.durable.path);
        fs::create_dir(&temporary_file).unwrap();
        storage.save(&ledger(2)).unwrap_err();
        assert_eq!(open(dir.path()).load().unwrap(), Some(ledger(2)));

        fs::remove_dir(&temporary_file).unwrap();
        storage.save(&ledger(3)).unwrap();
        assert!(!storage.fallback.path.exists());
        assert_eq!(open(dir.path()).load().unwrap(), Some(ledger(3)));

        fs::write(&storage.durable.path, "{\"generation\":").unwrap();
        storage.load().unwrap_err();
        assert_eq!(storage.load().unwrap(), None);
    }
}
