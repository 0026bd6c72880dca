//! Replaces the log with one that contains only live data.
//!
//! sled deletes a replaced blob only when the log has advanced by two segments, which takes thousands of
//! writes of large objects, and never deletes some. So the store compacts the log when it is several times as
//! large as its content.
//!
//! # Protocol
//! 1. A thread writes the objects in memory to a new log in `compacting/`. Writes continue on the old log,
//!    and are collected.
//! 2. The writer adds the collected changes, and moves the new blobs next to the old ones.
//! 3. It renames the new log to `db`. This is the commit point.
//! 4. It deletes the old page table and blobs, and opens sled again.
//!
//! # Crash recovery
//! The LSNs of the new log are above all of the old one. So before step 3, sled deletes the new blobs as
//! remains of a torn batch. After it, the new log replaces or frees each page of the old page table, and the
//! next compaction deletes the old blobs. Earlier releases open the store at any of these points.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::blobs;
use crate::layout::Totals;
use crate::log::builder::Builder;
use crate::log::{BLOB_DIR, Changes, LOG_FILE, LogFiles, Lsn, PageId, if_found};

pub(crate) const DIR: &str = "compacting";
/// The distance between the LSNs of the two logs: far more bytes than are written during a compaction.
const LSN_DISTANCE: Lsn = 1 << 36;
/// Disk use that never causes a compaction, so that a small store is not rewritten all the time.
const SLACK_BYTES: u64 = 16 << 20;

/// A compaction in progress. Dropping it cancels it.
#[derive(Debug)]
pub(crate) struct Compaction {
    store: PathBuf,
    first: Lsn,
    thread: Option<JoinHandle<io::Result<Builder>>>,
    canceled: Arc<AtomicBool>,
    /// The writes since the compaction started.
    changes: Changes,
}

/// Whether a store that takes `used` bytes for `live` bytes of objects should be compacted.
pub(crate) fn is_due(used: u64, live: u64) -> bool {
    used > 3 * live + SLACK_BYTES
}

/// Whether writes must wait for the compaction, because they produce replaced data faster than it is removed.
pub(crate) fn is_overdue(used: u64, live: u64) -> bool {
    used > 4 * live + 2 * SLACK_BYTES
}

/// Deletes the files left by an unfinished compaction.
pub(crate) fn remove_unfinished(store: &Path) -> io::Result<()> {
    if_found(fs::remove_dir_all(store.join(DIR))).map(drop)
}

impl Compaction {
    /// `records` runs on the new thread, and returns the whole content of the store as of this call.
    pub(crate) fn start(
        store: &Path,
        records: impl FnOnce() -> io::Result<Changes> + Send + 'static,
    ) -> io::Result<Self> {
        let headers = LogFiles::open(store)?.segment_headers()?;
        let last = headers.iter().map(|(header, _)| header.lsn).max();
        let first = last.ok_or_else(|| io::Error::other("the log is unreadable"))? + LSN_DISTANCE;

        remove_unfinished(store)?;
        fs::create_dir(store.join(DIR))?;
        let mut builder = Builder::create(&store.join(DIR), first)?;
        let canceled = Arc::new(AtomicBool::new(false));
        let flag = canceled.clone();
        let thread = std::thread::Builder::new()
            .name("store-compaction".to_string())
            .spawn(move || builder.apply(records()?, &flag).map(|()| builder))?;
        Ok(Self {
            store: store.to_path_buf(),
            first,
            thread: Some(thread),
            canceled,
            changes: Changes::new(),
        })
    }

    pub(crate) fn record(&mut self, changes: Changes) {
        self.changes.extend(changes);
    }

    /// Whether [`complete`](Self::complete) would not have to wait for the thread.
    pub(crate) fn is_ready(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Completes the new log, without touching the old one. `page_count` is the length of the saved page
    /// table; the result is that of the new one.
    pub(crate) fn complete(&mut self, expected: Totals, page_count: PageId) -> io::Result<PageId> {
        let joined = self.thread.take().and_then(|thread| thread.join().ok());
        let mut builder = joined.ok_or_else(|| io::Error::other("its thread has panicked"))??;
        builder.apply(std::mem::take(&mut self.changes), &self.canceled)?;
        if Totals::of(builder.records()) != expected {
            return Err(io::Error::other("the new log differs from the old one"));
        }
        builder.finish(page_count)
    }

    /// Replaces the old log. Whatever the result, the open database must not be written again.
    pub(crate) fn commit(self) -> io::Result<()> {
        self.move_blobs()?;
        self.replace_log()?;

        for path in LogFiles::open(&self.store)?.page_table_files()? {
            fs::remove_file(path)?;
        }
        for (number, path) in blobs::files(&self.store)? {
            if number < self.first {
                if_found(fs::remove_file(path))?;
            }
        }
        Ok(())
    }

    pub(crate) fn move_blobs(&self) -> io::Result<()> {
        let target = self.store.join(BLOB_DIR);
        for (number, path) in blobs::files(&self.store.join(DIR))? {
            fs::rename(path, target.join(number.to_string()))?;
        }
        fs::File::open(target)?.sync_all()
    }

    pub(crate) fn replace_log(&self) -> io::Result<()> {
        svcnet_files::rename(&self.store.join(DIR).join(LOG_FILE), &self.store.join(LOG_FILE))
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        self.canceled.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
        // Otherwise the next start removes them.
        _ = remove_unfinished(&self.store);
    }
}
