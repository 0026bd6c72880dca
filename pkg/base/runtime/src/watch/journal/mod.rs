//! Stores the last known objects of one kind in the [cache](crate::cache), so that a node can start without
//! its server.
//!
//! A list replaces the file, and single changes are appended. They are synced in the background, so a power
//! failure loses at most those of the last second, as if it had come that much earlier. The file is compacted
//! when about half of it is outdated.
//!
//! After a failed write the journal is discarded. The process keeps no objects, so it takes a new list to
//! write it again, which [`Journal::maintain`] requests once the disk works.

mod format;

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::format::replay;
use crate::backoff::Backoff;
use crate::cache::{CacheFile, RETRY_INTERVAL};
use crate::task::spawn_blocking;

const SYNC_DELAY: Duration = Duration::from_secs(1);
/// How much a journal may grow in addition to twice its compacted size.
const SLACK_BYTES: u64 = 1 << 20;
/// How many objects may be deleted in addition to half of those in the compacted journal.
const SLACK_DELETIONS: usize = 100;
/// The maximum back-off between relists. A disk with room for a probe but not for the journal would otherwise
/// cause continuous relists.
const RELIST_DELAY_MAX: Duration = Duration::from_secs(60);

/// Limits concurrent rewrites: all kinds are listed at once at startup, and each thread costs memory.
static REWRITES: Semaphore = Semaphore::const_new(4);

/// The key and the JSON of each object.
type Objects = Box<dyn ExactSizeIterator<Item = io::Result<(String, String)>> + Send>;

#[derive(Debug)]
pub(crate) struct Journal {
    file: CacheFile,
    state: State,
    relists: Backoff,
}

#[derive(Debug)]
enum State {
    /// The file, if any, is that of the previous process.
    Inherited,
    Current(Appender),
    /// A write has failed, and the disk is being probed.
    Discarded(Job),
    /// The disk works again.
    AwaitingList,
}

#[derive(Debug)]
struct Appender {
    file: Arc<File>,
    compacted_bytes: u64,
    compacted_objects: usize,
    appended_bytes: u64,
    deletions: usize,
    sync: Job,
}

/// Blocking work that starts at a deadline.
#[derive(Debug, Default)]
struct Job {
    due: Option<Instant>,
    running: Option<JoinHandle<io::Result<()>>>,
}

impl Journal {
    pub(crate) fn new(file: CacheFile) -> Self {
        Self {
            file,
            state: State::Inherited,
            relists: Backoff::new(RETRY_INTERVAL, RELIST_DELAY_MAX),
        }
    }

    pub(crate) fn file(&self) -> &CacheFile {
        &self.file
    }

    /// Whether the journal lacks objects because a write has failed.
    pub(crate) fn is_discarded(&self) -> bool {
        matches!(self.state, State::Discarded(_) | State::AwaitingList)
    }

    /// Returns the last known objects, or `None` if there is no usable journal.
    pub(crate) fn replay<K: DeserializeOwned>(&self) -> io::Result<Option<Vec<K>>> {
        match self.file.usable_path() {
            Some(path) => replay(path),
            None => Ok(None),
        }
    }

    /// Replaces all objects.
    pub(crate) async fn reset<K: Serialize + Send + Sync + 'static>(
        &mut self,
        objects: Vec<(String, Arc<K>)>,
    ) {
        let encoded = objects
            .into_iter()
            .map(|(key, object)| Ok((key, serde_json::to_string(&*object)?)));
        self.rewrite(Some(Box::new(encoded))).await;
    }

    pub(crate) fn apply<K: Serialize>(&mut self, key: &str, object: &K) {
        if self.is_discarded() {
            return;
        }

        match serde_json::to_string(object) {
            Ok(json) => self.append(&format::apply_line(key, &json)),
            Err(error) => self.discard_after(&error.into()),
        }
    }

    pub(crate) fn delete(&mut self, key: &str) {
        self.append(&format::delete_line(key));
        if let State::Current(appender) = &mut self.state {
            appender.deletions += 1;
        }
    }

    /// Removes the outdated lines if there are many.
    pub(crate) async fn compact(&mut self) {
        if matches!(&self.state, State::Current(appender) if appender.needs_compaction()) {
            self.rewrite(None).await;
        }
    }

    /// Syncs changes, and probes a disk that has failed. Returns when the journal needs a new list.
    /// Cancel-safe.
    pub(crate) async fn maintain(&mut self) {
        loop {
            match &mut self.state {
                State::Inherited | State::AwaitingList => std::future::pending().await,

                State::Current(appender) => {
                    let file = appender.file.clone();
                    match appender.sync.run(move || file.sync_data()).await {
                        Ok(()) => {
                            self.relists.reset();
                        }
                        Err(error) => self.discard_after(&error),
                    }
                }

                State::Discarded(probe) => {
                    let file = self.file.clone();
                    if probe.run(move || file.probe()).await.is_ok() {
                        self.state = State::AwaitingList;
                        return;
                    }
                    probe.schedule(RETRY_INTERVAL);
                }
            }
        }
    }

    fn append(&mut self, line: &str) {
        let appended = match &mut self.state {
            State::Current(appender) => appender.append(line),
            State::Inherited => Err(io::Error::other("a change preceded the list")),
            State::Discarded(_) | State::AwaitingList => Ok(()),
        };

        if let Err(error) = appended {
            self.discard_after(&error);
        }
    }

    /// Writes a new file with these objects, or with those of the present one.
    async fn rewrite(&mut self, objects: Option<Objects>) {
        // Wait for a running probe, because it writes the same temporary file.
        if let State::Discarded(probe) = &mut self.state
            && let Some(running) = probe.running.take()
        {
            _ = running.await;
        }

        let _permit = REWRITES.acquire().await;
        let file = self.file.clone();
        let written = spawn_blocking(move || Appender::create(&file, objects)).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(appender) => self.state = State::Current(appender),
            Err(error) => self.discard_after(&error),
        }
    }

    fn discard_after(&mut self, error: &io::Error) {
        self.file.discard_after(error);
        let mut probe = Job::default();
        probe.schedule(self.relists.next_jittered_delay());
        self.state = State::Discarded(probe);
    }
}

impl Appender {
    fn create(file: &CacheFile, objects: Option<Objects>) -> io::Result<Self> {
        let mut objects = match objects {
            Some(objects) => objects,
            None => {
                let path = file.usable_path().ok_or_else(file_removed_error)?;
                let existing = format::read(path)?.ok_or_else(file_removed_error)?;
                Box::new(existing.into_iter().map(Ok))
            }
        };

        let compacted_objects = objects.len();
        let file = file.replace_with(|out| format::write(out, &mut *objects))?;
        Ok(Self {
            compacted_bytes: file.metadata()?.len(),
            compacted_objects,
            file: Arc::new(file),
            appended_bytes: 0,
            deletions: 0,
            sync: Job::default(),
        })
    }

    fn append(&mut self, line: &str) -> io::Result<()> {
        (&*self.file).write_all(line.as_bytes())?;
        if self.file.metadata()?.nlink() == 0 {
            return Err(file_removed_error());
        }

        self.appended_bytes += line.len() as u64;
        self.sync.schedule(SYNC_DELAY);
        Ok(())
    }

    fn needs_compaction(&self) -> bool {
        self.appended_bytes > self.compacted_bytes + SLACK_BYTES
            || self.deletions > self.compacted_objects / 2 + SLACK_DELETIONS
    }
}

impl Job {
    /// Sets the deadline, unless one is already set.
    fn schedule(&mut self, delay: Duration) {
        self.due.get_or_insert_with(|| Instant::now() + delay);
    }

    /// Waits for the deadline, and then for the work. Cancel-safe: started work is awaited by the next call.
    async fn run(&mut self, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        if self.running.is_none() {
            crate::await_or_pending(self.due.map(sleep_until)).await;
            self.due = None;
        }

        let result = self.running.get_or_insert_with(|| spawn_blocking(work)).await;
        self.running = None;
        result?
    }
}

fn file_removed_error() -> io::Error {
    io::Error::other("another process has removed or replaced the file")
}

#[cfg(test)]
mod tests;
