//! Replaces the log with one that contains only live data.
//!
//! sled deletes a replaced blob only when the log has advanced by two segments, which takes thousands of
//! writes of large objects, and never deletes some. So the store compacts the log when it is several times as
//! large as its content. It also does so after a burst of writes, because only closing sled frees its cache.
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
use std::time::{Duration, Instant};

use svcnet_files::tree::{Proof, remove_tree};

use crate::blobs;
use crate::layout::Totals;
use crate::log::builder::Builder;
use crate::log::{BLOB_DIR, Changes, LOG_FILE, LogFiles, Lsn, PageId, if_found};

pub(crate) const DIR: &str = "compacting";
/// The distance between the LSNs of the two logs: far more bytes than are written during a compaction.
const LSN_DISTANCE: Lsn = 1 << 36;
/// Disk use that never causes a compaction, so that a small store is not rewritten all the time.
const SLACK_BYTES: u64 = 16 << 20;
/// The minimum size of a burst of writes: this much, and half of the store's content. That bounds the
/// additional writes to the disk.
const BURST_BYTES_MIN: u64 = 2 << 20;
/// A burst is over when less than [`QUIET_BYTES_MAX`] were written in this time.
const QUIET_INTERVAL: Duration = Duration::from_secs(4);
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// The bytes of keys and values that were written to a log since it was opened.
#[derive(Debug)]
pub(crate) struct Activity {
    /// The bytes written in intervals that were not quiet. A low, steady write rate does not count.
    in_bursts: u64,
    interval_start: Instant,
    in_interval: u64,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            in_bursts: 0,
            interval_start: now,
            in_interval: 0,
        }
    }

    pub(crate) fn record(&mut self, bytes: usize) {
        self.in_interval += bytes as u64;
    }

    /// Whether a quiet interval has just followed many writes, in a store with `live` bytes of objects.
    pub(crate) fn is_burst_over(&mut self, live: u64, now: Instant) -> bool {
        if now.duration_since(self.interval_start) < QUIET_INTERVAL {
            return false;
        }

        self.interval_start = now;
        let written = std::mem::take(&mut self.in_interval);
        if written >= QUIET_BYTES_MAX {
            self.in_bursts += written;
            return false;
        }
        self.in_bursts > BURST_BYTES_MIN.max(live / 2)
    }
}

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
    let proof = Proof::File {
        root: store,
        file: Path::new("FORMAT"),
    };
    remove_tree(&store.join(DIR), proof, &|| false)?.complete()
}

impl Compaction {
    /// `records` runs on the new thread, and returns the whole content of the store as of this call.
    pub(crate) fn start(
        store: &Path,
        records: impl FnOnce() -> io::Result<Changes> + Send + 'static,
    ) -> io::Result<Self> {
        let headers = LogFiles::open(store)?.segment_headers()?;
        let last = headers.iter().map(|(header, _)| header.lsn).max();
        let last = last.ok_or_else(|| io::Error::other("the log is unreadable"))?;
        let first = last + LSN_DISTANCE;

        remove_unfinished(store)?;
        fs::create_dir(store.join(DIR))?;
        let mut builder = Builder::create(&store.join(DIR), first)?;

        let canceled = Arc::new(AtomicBool::new(false));
        let flag = canceled.clone();
        let thread = std::thread::Builder::new()
            .name("store-compaction".to_string())
            .spawn(move || -> io::Result<Builder> {
                let changes = records()?;
                builder.apply(changes, &flag)?;
                Ok(builder)
            })?;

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
        // If this fails, the next start removes the files.
        _ = remove_unfinished(&self.store);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_over_after_a_quiet_interval() {
        let start = Instant::now();
        let mut activity = Activity::new(start);
        let mut is_over = |interval: u32, written: usize, live: u64| {
            activity.record(written);
            activity.is_burst_over(live, start + QUIET_INTERVAL * interval)
        };

        assert!(!is_over(1, 1000, 0), "little was written");
        assert!(!is_over(2, 8 << 20, 0), "still busy");
        assert!(!is_over(2, 0, 0), "too early to tell");
        assert!(!is_over(3, 1000, 100 << 20), "not worth rewriting a large store");
        assert!(is_over(4, 1000, 10 << 20));
    }

    #[test]
    fn a_steady_trickle_is_no_burst() {
        let start = Instant::now();
        let mut activity = Activity::new(start);
        for interval in 1..1000 {
            activity.record(32 << 10);
            assert!(!activity.is_burst_over(0, start + QUIET_INTERVAL * interval));
        }
    }
}
