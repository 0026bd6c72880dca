//! The persistent half of the store: sled, and the files next to it.
//!
//! sled must never see a damaged store, because its recovery deletes what follows the damage. So the files
//! are verified and loaded without it ([`Verified`]), and nothing is written before that has succeeded.
//!
//! sled must never see a full disk either: its flush may then hang forever, or leave a log that cannot be
//! opened. The writer checks the free space before each group commit ([`check_space`]), so a refusal leaves
//! nothing half done, and writes work again when there is space.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sys::statvfs::fstatvfs;

use crate::blobs::Blobs;
use crate::commit_marker::CommitMarker;
use crate::compaction::{self, Activity, Compaction};
use crate::directory::{self, Access, Format, io};
use crate::error::OpenError;
use crate::io_threads::{PoolGuard, open_database};
use crate::key::CollectionSpec;
use crate::keyring::{EncryptError, Keyring};
pub(crate) use crate::layout::associated_data;
use crate::layout::{self, KEY_HEAD, KEY_LIMIT, Totals, object_hash, object_key};
use crate::log::{Changes, LOG_FILE, PageId, Record, Records};
use crate::pinned_dir::{PinnedDir, unpin};
use crate::settings::{self, SETTINGS_FILE};
use crate::shared_record::SharedRecord;
use crate::value::Entry;
use crate::verified::{LoadedState, Verified};

/// The number of revisions reserved at a time. At 100 heartbeats a second, a block lasts nearly three hours.
pub(crate) const REVISION_BLOCK: u64 = 1_000_000;
/// The size of sled's cache. It is large because cached pages share their values with the store's memory,
/// whereas a page that was evicted is read back as a copy.
const CACHE_BYTES: u64 = 128 << 20;
/// The free space that must remain. sled must not see a full disk: a failed flush may never return, and
/// sometimes leaves a log that cannot be opened (`tests/full_disk.rs` showed both).
pub const FREE_MIN: u64 = 16 << 20;
/// The free space required to open a store, which also writes.
const FREE_TO_OPEN: u64 = FREE_MIN / 4;
/// The delay after a compaction has failed.
const COMPACTION_RETRY: Duration = Duration::from_secs(60);

/// The objects on the disk, by collection.
pub(crate) type Objects = Vec<(CollectionSpec, Vec<(Arc<str>, Entry)>)>;

/// One batch of writes.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    changes: Changes,
    /// The changes that are already encoded.
    shared: BTreeMap<Vec<u8>, SharedRecord>,
    added: u64,
    removed: u64,
    /// The change of the checksum of revisions.
    checksum: u64,
}

/// Why a write may not fit on the disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpaceError {
    #[error("{0}")]
    Stat(nix::Error),
    #[error("no space left on the disk: {} MB free, {} MB required", free >> 20, required >> 20)]
    Full { free: u64, required: u64 },
}

/// The open files. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Disk {
    log: OpenLog,
    totals: Totals,
    marker: CommitMarker,
    keyring: Option<Arc<Keyring>>,
    /// The records that are not objects in memory: the store's own, and the objects of unknown collections.
    other_records: Records,
    /// The size of these records at the start.
    other_bytes: u64,
    /// The length of the page table that sled saved when it opened the log.
    page_count: PageId,
    compaction: Option<Compaction>,
    /// When the last compaction failed, unless one has succeeded since.
    compaction_failed: Option<Instant>,
    _lock: File,
    /// Every file is reached through this, so it is dropped last.
    dir: PinnedDir,
}

#[derive(Debug)]
struct OpenLog {
    db: sled::Db,
    file: File,
    blobs: Blobs,
    /// The size of the log and its blobs.
    bytes: u64,
    activity: Activity,
    /// Dropped after the database.
    _pool: PoolGuard,
}

impl Batch {
    /// `payload` comes from [`Disk::payload`]. `before` is the revision of the replaced object.
    pub(crate) fn put(
        &mut self,
        collection: &str,
        path: &str,
        revision: u64,
        payload: Bytes,
        before: Option<u64>,
    ) {
        let key = object_key(collection, path);
        let replaced = before.map_or(0, |before| object_hash(&key, before));
        self.checksum = self
            .checksum
            .wrapping_add(object_hash(&key, revision))
            .wrapping_sub(replaced);

        self.shared.remove(&key);
        self.changes.insert(
            key,
            Some(Record {
                number: revision,
                payload,
            }),
        );
        self.set_last_change(collection, revision);
        if before.is_none() {
            self.added += 1;
        }
    }

    /// Lets sled use `record` instead of a copy of the value that was just put.
    pub(crate) fn share(&mut self, collection: &str, path: &str, record: SharedRecord) {
        self.shared.insert(object_key(collection, path), record);
    }

    /// `before` is the revision of the object, `revision` that of its deletion.
    pub(crate) fn delete(&mut self, collection: &str, path: &str, revision: u64, before: u64) {
        let key = object_key(collection, path);
        self.checksum = self.checksum.wrapping_sub(object_hash(&key, before));
        self.changes.insert(key, None);
        self.set_last_change(collection, revision);
        self.removed += 1;
    }

    pub(crate) fn set_revision_limit(&mut self, limit: u64) {
        self.changes
            .insert(KEY_LIMIT.to_vec(), Some(Record::number(limit)));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    fn set_last_change(&mut self, collection: &str, revision: u64) {
        let key = layout::last_change_key(collection);
        self.changes.insert(key, Some(Record::number(revision)));
    }
}

impl Disk {
    /// Opens or creates the store in `dir`. A store that is refused stays unchanged.
    pub(crate) fn open(
        dir: &Path,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
    ) -> Result<(Self, LoadedState), OpenError> {
        directory::create(dir)?;
        let pinned = PinnedDir::open(dir).map_err(|source| io(dir, source))?;
        let path = pinned.path().to_path_buf();
        Self::open_pinned(pinned, specs, keyring).map_err(|error| unpin(error, &path, dir))
    }

    fn open_pinned(
        pinned: PinnedDir,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
    ) -> Result<(Self, LoadedState), OpenError> {
        let dir = pinned.path();
        let lock = directory::lock(dir, Access::Write)?;
        let handle = File::open(dir).map_err(|source| io(dir, source))?;
        check_space(&handle, FREE_TO_OPEN)
            .map_err(|why| io(dir, io::Error::new(ErrorKind::StorageFull, why)))?;

        let format = directory::format(dir)?;
        wait_until_released(dir);
        directory::drop_cache(dir, Access::Write)?;
        let mut verified = Verified::read(dir, format)?;
        let loaded = verified.load(dir, specs, keyring.as_deref())?;

        // From here on, the files change.
        let lock = directory::write_pid(dir, lock)?;
        if format == Format::Absent {
            directory::write_format(dir, Format::New)?;
        }
        directory::remove_temporary_files(dir)?;
        let log = OpenLog::open(dir, verified.records.get(KEY_HEAD)).map_err(|source| io(dir, source))?;

        let other_records = verified.records;
        let other_bytes: usize = other_records
            .iter()
            .map(|(key, record)| key.len() + record.payload.len())
            .sum();
        let disk = Self {
            log,
            totals: verified.totals,
            marker: CommitMarker::create(dir, verified.batch)?,
            keyring,
            other_bytes: other_bytes as u64,
            other_records,
            page_count: verified.page_count,
            compaction: None,
            compaction_failed: None,
            _lock: lock,
            dir: pinned,
        };
        Ok((disk, loaded))
    }

    /// Marks a new store as complete, after its first batch. `dir` is its name in errors.
    pub(crate) fn mark_complete(&self, dir: &Path) -> Result<(), OpenError> {
        let pinned = self.dir.path();
        directory::write_format(pinned, Format::Complete).map_err(|error| unpin(error, pinned, dir))
    }

    /// The bytes of an object as stored, encrypted if its collection is.
    pub(crate) fn payload(
        &self,
        spec: &CollectionSpec,
        path: &str,
        entry: &Entry,
    ) -> Result<Bytes, EncryptError> {
        encode_value(self.keyring.as_deref(), spec, path, entry)
    }

    /// Whether a batch of this size fits, with the required reserve.
    pub(crate) fn check_space(&self, bytes: usize) -> Result<(), SpaceError> {
        // Replaced data stays on the disk for a while.
        check_space(&self.log.file, FREE_MIN + 2 * bytes as u64)
    }

    /// Tests whether the disk takes a new file, and as much data as opening the store needs. The free space
    /// alone shows neither quotas nor a lack of inodes.
    pub(crate) fn probe(&self) -> io::Result<()> {
        self.check_space(0).map_err(io::Error::other)?;

        let path = self.dir.path().join(directory::PROBE_FILE);
        let mut file = File::create(&path)?;
        fs::remove_file(&path)?;
        io::copy(&mut io::repeat(1).take(FREE_TO_OPEN), &mut file)?;
        file.sync_data()
    }

    /// Writes a batch completely. It is on the disk when this returns.
    pub(crate) fn write(&mut self, batch: Batch) -> io::Result<()> {
        let totals = Totals {
            count: self.totals.count + batch.added - batch.removed,
            checksum: self.totals.checksum.wrapping_add(batch.checksum),
        };
        let mut changes = batch.changes;
        changes.insert(KEY_HEAD.to_vec(), Some(totals.head(self.marker.next())));
        self.log.write(&changes, batch.shared)?;

        self.totals = totals;
        for (key, change) in &changes {
            if !layout::is_object(key)
                && let Some(record) = change
            {
                self.other_records.insert(key.clone(), record.clone());
            }
        }

        if let Some(compaction) = &mut self.compaction {
            compaction.record(changes);
        }
        self.marker.advance()
    }

    /// Starts or finishes a compaction if it is time to. `live` is the size of the `objects`. After an error,
    /// the store is intact, but must be opened again before it is written.
    pub(crate) fn compact(&mut self, live: u64, objects: impl FnOnce() -> Objects) -> io::Result<()> {
        let used = self.log.bytes;
        let live = live + self.other_bytes;

        let is_burst_over = self.log.activity.is_burst_over(live, Instant::now());
        // A compaction that only frees memory must not take the space that writes need.
        let frees_memory = is_burst_over && check_space(&self.log.file, live + 2 * FREE_MIN).is_ok();
        let is_needed = compaction::is_due(used, live) || frees_memory;
        let is_backing_off = self
            .compaction_failed
            .is_some_and(|failed| failed.elapsed() <= COMPACTION_RETRY);
        if self.compaction.is_none() && is_needed && !is_backing_off {
            // This reserve is smaller than that of writes, so that a disk full of garbage can recover.
            let space = check_space(&self.log.file, live + FREE_MIN / 2).map_err(io::Error::other);
            match space.and_then(|()| self.start_compaction(objects())) {
                Ok(compaction) => self.compaction = Some(compaction),
                Err(error) => self.postpone_compaction(&error),
            }
        }

        let is_overdue = compaction::is_overdue(used, live);
        match self
            .compaction
            .take_if(|compaction| compaction.is_ready() || is_overdue)
        {
            Some(compaction) => self.finish_compaction(compaction),
            None => Ok(()),
        }
    }

    fn start_compaction(&self, objects: Objects) -> io::Result<Compaction> {
        let other_records = self.other_records.clone();
        let keyring = self.keyring.clone();

        Compaction::start(self.dir.path(), move || {
            let mut records: Changes = other_records
                .into_iter()
                .map(|(key, record)| (key, Some(record)))
                .collect();
            for (spec, entries) in objects {
                for (path, entry) in entries {
                    let record = Record {
                        number: entry.revision,
                        payload: encode_value(keyring.as_deref(), &spec, &path, &entry)
                            .map_err(io::Error::other)?,
                    };
                    records.insert(object_key(&spec.name, &path), Some(record));
                }
            }
            Ok(records)
        })
    }

    fn finish_compaction(&mut self, mut compaction: Compaction) -> io::Result<()> {
        match compaction.complete(self.totals, self.page_count) {
            Ok(page_count) => self.page_count = page_count,
            Err(error) => {
                self.postpone_compaction(&error);
                return Ok(());
            }
        }

        compaction.commit()?;
        let log = OpenLog::open(self.dir.path(), self.other_records.get(KEY_HEAD))?;
        let old = std::mem::replace(&mut self.log, log);
        tracing::debug!(
            bytes.before = old.bytes,
            bytes.after = self.log.bytes,
            "compacted the store"
        );
        metrics::counter!("svcnet_store_compactions_total").increment(1);
        if self.compaction_failed.is_some() {
            self.compaction_failed = None;
            tracing::info!("the store can be compacted again");
        }
        Ok(())
    }

    fn postpone_compaction(&mut self, error: &io::Error) {
        let is_first_failure = self.compaction_failed.is_none();
        self.compaction_failed = Some(Instant::now());

        if is_first_failure {
            tracing::warn!(
                reason = %error,
                "cannot compact the store, retrying: its files keep growing until then"
            );
        }
    }
}

impl OpenLog {
    /// Opens a verified log, whose blobs are on the disk. `head` is the record that sled must find.
    fn open(dir: &Path, head: Option<&Record>) -> io::Result<Self> {
        settings::remove_incomplete(dir)?;

        let pool = PoolGuard::new()?;
        let mut blobs = Blobs::open(dir)?;
        let db = catch_panic(|| {
            let db = open_sled(dir)?;
            // Forgets the blobs that the recovery has deleted, before a read makes sled split a page and
            // reuse their numbers.
            blobs.sync()?;
            if db.get(KEY_HEAD)?.as_deref() != head.map(Record::encode).as_deref() {
                return Err(io::Error::other("sled has not recovered the last batch"));
            }
            Ok(db)
        })?;
        blobs.sync()?;

        // sled writes its settings without a sync.
        File::open(dir.join(SETTINGS_FILE))?.sync_all()?;
        let file = File::open(dir.join(LOG_FILE))?;
        Ok(Self {
            bytes: file.metadata()?.len() + blobs.bytes(),
            db,
            file,
            blobs,
            activity: Activity::new(Instant::now()),
            _pool: pool,
        })
    }

    fn write(&mut self, changes: &Changes, mut shared: BTreeMap<Vec<u8>, SharedRecord>) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        for (key, change) in changes {
            match (change, shared.remove(key)) {
                (Some(_), Some(record)) => batch.insert(&key[..], record.into_encoded()),
                (Some(record), None) => batch.insert(&key[..], record.encode()),
                (None, _) => batch.remove(&key[..]),
            }
            let payload = change.as_ref().map_or(0, |record| record.payload.len());
            self.activity.record(key.len() + payload);
        }

        catch_panic(|| {
            self.db.apply_batch(batch)?;
            // Large items must be on the disk before the log refers to them.
            self.blobs.sync()?;
            Ok(self.db.flush()?)
        })?;

        self.file.sync_data()?;
        self.bytes = self.file.metadata()?.len() + self.blobs.bytes();
        free_replaced_pages(changes.len());
        Ok(())
    }
}

/// Frees the pages that this thread has replaced in sled's cache. sled's epoch-based reclamation would wait
/// for hundreds of further writes, and each of those pages keeps a replaced value in memory.
fn free_replaced_pages(changes: usize) {
    /// Garbage is freed two epochs after it was handed over, and each flush advances one.
    const EPOCHS: usize = 3;
    /// A flush frees up to 512 items, and a change leaves a few.
    const CHANGES_PER_FLUSH: usize = 64;

    for _ in 0..EPOCHS + changes / CHANGES_PER_FLUSH {
        sled::pin().flush();
    }
}

/// Converts a panic into an error, because sled panics on some disk failures.
fn catch_panic<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| Err(io::Error::other("sled failed")))
}

/// Waits for sled's file lock, which its threads keep for a moment after the database is dropped. If the lock
/// is still held after the timeout, opening the database reports it.
fn wait_until_released(dir: &Path) {
    const TIMEOUT: Duration = Duration::from_secs(5);
    const INTERVAL: Duration = Duration::from_millis(10);

    let Ok(file) = File::open(dir.join("db")) else {
        return;
    };

    let deadline = Instant::now() + TIMEOUT;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        std::thread::sleep(INTERVAL);
    }
    // Closing alone would leave the lock with a process that was forked meanwhile.
    _ = file.unlock();
}

fn open_sled(dir: &Path) -> sled::Result<sled::Db> {
    wait_until_released(dir);
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None);
    open_database(&config)
}

fn check_space(file: &File, required: u64) -> Result<(), SpaceError> {
    let stat = fstatvfs(file).map_err(SpaceError::Stat)?;
    let free = stat.blocks_available() * stat.fragment_size();
    if free < required {
        return Err(SpaceError::Full { free, required });
    }
    Ok(())
}

/// The bytes of an object as stored, encrypted if its collection is.
pub(crate) fn encode_value(
    keyring: Option<&Keyring>,
    spec: &CollectionSpec,
    path: &str,
    entry: &Entry,
) -> Result<Bytes, EncryptError> {
    match keyring {
        Some(keyring) if spec.encrypted => {
            let associated_data = associated_data(&spec.name, path, entry.revision);
            keyring.seal(&associated_data, &entry.value).map(Bytes::from)
        }
        _ => Ok(entry.value.clone()),
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "temporary copies")]
mod damage_tests;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "temporary copies")]
mod tests;
