//! The thread that applies all writes.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::disk::{Batch, Disk, Objects, REVISION_BLOCK};
use crate::error::CommitError;
use crate::history::Event;
use crate::key::{Collection, CollectionSpec, Key};
use crate::memory::Shared;
use crate::shared_record::SharedRecord;
use crate::state::State;
use crate::value::{Change, Entry};
use crate::write::{Committed, Write};

/// The limits of one flush: number of writes, and bytes.
const GROUP_WRITES_MAX: usize = 1024;
const GROUP_BYTES_MAX: usize = 4 << 20;

/// The longest time for which a flush waits for more writes.
const LINGER_MAX: Duration = Duration::from_millis(2);
/// A flush does not wait if this many writes are queued.
const LINGER_QUEUE_LIMIT: usize = 8;

/// The interval between tests of a disk that has failed. It also limits the rate of restarts.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) type Responder = oneshot::Sender<Result<Vec<Committed>, CommitError>>;

#[derive(Debug)]
pub(crate) enum Request {
    /// A transaction, and the space that it takes in the queue.
    Write(Vec<Write>, Responder, Option<OwnedSemaphorePermit>),
    Close(oneshot::Sender<()>),
}

pub(crate) struct Writer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) disk: Disk,
    pub(crate) specs: Vec<CollectionSpec>,
    /// The last allocated revision.
    pub(crate) revision: u64,
    /// The last revision that may be allocated. It is on disk.
    pub(crate) limit: u64,
    /// The objects of volatile collections on disk.
    pub(crate) durable_keys: HashSet<Key>,
    /// The [`stored_size`] of all objects on disk.
    pub(crate) live_bytes: u64,
    /// Why the disk has failed.
    pub(crate) failed: Option<Arc<str>>,
    /// When to test the failed disk next.
    pub(crate) next_probe: Option<Instant>,
}

/// A write that has passed its checks.
struct CheckedWrite {
    key: Key,
    entry: Entry,
    deleted: bool,
    previous: Option<Entry>,
    /// The bytes for the disk; `None` for deletions and volatile values.
    payload: Option<Bytes>,
    /// The record that contains `payload`, unless that is encrypted.
    shared: Option<SharedRecord>,
}

/// A transaction that has passed its checks and waits for the flush.
struct PendingTransaction {
    changes: Vec<(Collection, Event)>,
    responder: Responder,
}

/// The writes of one group commit that have passed their checks.
struct CommitGroup {
    batch: Batch,
    /// The total size of its writes.
    bytes: usize,
    /// The state of each object that the group has changed.
    changed: HashMap<Key, Option<Entry>>,
    accepted: Vec<PendingTransaction>,
}

impl CommitGroup {
    /// The state of an object after the earlier writes of this group.
    fn current(&self, state: &State, key: &Key) -> Option<Entry> {
        match self.changed.get(key) {
            Some(changed) => changed.clone(),
            None => state.get(key).cloned(),
        }
    }
}

/// The approximate size of an object in a compacted log.
pub(crate) fn stored_size(path: &str, entry: &Entry) -> u64 {
    /// The revision, lengths, a share of the page's header, and the nonce and tag of an encrypted value.
    const OVERHEAD: usize = 64;
    (path.len() + entry.value.len() + OVERHEAD) as u64
}

/// Waits for more writes if some have arrived during a flush, because a flush takes more processor time than
/// a write. It waits no longer than that flush took, and never for a single writer.
fn linger(requests: &mpsc::Receiver<Request>, last_flush: Duration) {
    if (1..LINGER_QUEUE_LIMIT).contains(&requests.len()) {
        std::thread::sleep(last_flush.min(LINGER_MAX));
    }
}

/// The objects in memory that are also on the disk.
fn objects_on_disk(state: &State, specs: &[CollectionSpec], durable_keys: &HashSet<Key>) -> Objects {
    let mut objects = Vec::with_capacity(specs.len());
    for (collection, spec) in (0..).map(Collection).zip(specs) {
        let entries = state
            .table(collection)
            .entries
            .iter()
            .filter(|(path, _)| {
                !spec.volatile || durable_keys.contains(&Key::at(collection, Arc::clone(path)))
            })
            .map(|(path, entry)| (path.clone(), entry.clone()))
            .collect();
        objects.push((spec.clone(), entries));
    }
    objects
}

impl Writer {
    pub(crate) fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut closing = None;
        while closing.is_none() {
            self.compact();
            self.probe_failed_disk();
            let Some(first) = requests.blocking_recv() else {
                break;
            };

            let mut group = CommitGroup {
                batch: Batch::default(),
                bytes: 0,
                changed: HashMap::new(),
                accepted: Vec::new(),
            };
            let mut next = Some(first);
            while let Some(request) = next {
                if self.shared.disk_full().is_some() {
                    // Heartbeats arrive all the time, so readiness does not wait for another change.
                    _ = self.check_space(0);
                }

                match request {
                    Request::Write(writes, responder, _space) => {
                        group.bytes += writes.iter().map(Write::len).sum::<usize>();
                        self.handle_write(writes, responder, &mut group);
                    }
                    Request::Close(responder) => closing = Some(responder),
                }

                let is_full = group.accepted.len() >= GROUP_WRITES_MAX || group.bytes >= GROUP_BYTES_MAX;
                next = if is_full || closing.is_some() {
                    None
                } else {
                    requests.try_recv().ok()
                };
            }

            let started_at = Instant::now();
            self.commit_group(group);
            linger(&requests, started_at.elapsed());
        }

        // Close the files and release the lock before acknowledging the close.
        drop(self);
        if let Some(responder) = closing {
            _ = responder.send(());
        }
    }

    fn handle_write(&mut self, writes: Vec<Write>, responder: Responder, group: &mut CommitGroup) {
        let previous: Result<Vec<_>, _> = (0..writes.len())
            .map(|index| self.check(&writes, index, group))
            .collect();
        let accepted = previous.and_then(|previous| self.prepare(writes, previous));
        match accepted {
            Err(error) => {
                _ = responder.send(Err(error));
            }
            Ok(prepared) => self.accept(prepared, responder, group),
        }
    }

    /// The current object, if it has the expected revision.
    fn check(
        &self,
        writes: &[Write],
        index: usize,
        group: &CommitGroup,
    ) -> Result<Option<Entry>, CommitError> {
        let write = &writes[index];
        if self.is_durable(write) || self.durable_keys.contains(&write.key) {
            if let Some(why) = &self.failed {
                return Err(CommitError::Disk(why.clone()));
            }
            self.check_space(group.bytes)?;
        }

        let state = self.shared.read();
        for (key, revision) in &write.guards {
            if group.current(&state, key).map(|entry| entry.revision) != Some(*revision) {
                let path = key.path().clone();
                return Err(CommitError::Guard { path });
            }
        }

        let entry = group.current(&state, &write.key);
        let current = entry.as_ref().map(|entry| entry.revision);
        if current == write.expect {
            Ok(entry)
        } else if index == 0 {
            Err(CommitError::Conflict { current })
        } else {
            let path = write.key.path().clone();
            Err(CommitError::Guard { path })
        }
    }

    /// Refuses writes without space on the disk, and logs this once. Writes work again when there is space.
    fn check_space(&self, bytes: usize) -> Result<(), CommitError> {
        match self.disk.check_space(bytes) {
            Ok(()) => {
                if self.shared.set_disk_full(None) {
                    tracing::info!("the disk has free space again: the store accepts writes");
                }
                Ok(())
            }
            Err(error) => {
                let why: Arc<str> = error.to_string().into();
                if self.shared.set_disk_full(Some(&why)) {
                    tracing::error!(reason = %why, "the disk is full: the store refuses writes until there \
                        is free space; reads still work");
                }
                Err(CommitError::Disk(why))
            }
        }
    }

    /// Performs all steps that can fail before the disk is involved.
    fn prepare(
        &self,
        writes: Vec<Write>,
        previous: Vec<Option<Entry>>,
    ) -> Result<Vec<CheckedWrite>, CommitError> {
        writes
            .into_iter()
            .zip(previous)
            .map(|(write, previous)| self.prepare_write(write, previous))
            .collect()
    }

    fn prepare_write(&self, write: Write, previous: Option<Entry>) -> Result<CheckedWrite, CommitError> {
        let revision = self.revision + 1;
        let durable = self.is_durable(&write);
        let deleted = matches!(write.change, Change::Delete(_));
        let spec = self.spec(write.key.collection);

        let (value, shared) = match write.change {
            Change::Put(template) if durable && !spec.encrypted => {
                let shared = SharedRecord::new(&template, revision);
                (shared.value(), Some(shared))
            }
            Change::Put(template) | Change::Delete(template) => (template.fill(revision), None),
        };
        let entry = Entry { revision, value };

        let payload = if durable && !deleted {
            let payload = self
                .disk
                .payload(spec, write.key.path(), &entry)
                .map_err(|error| CommitError::Disk(error.to_string().into()))?;
            Some(payload)
        } else {
            None
        };

        Ok(CheckedWrite {
            key: write.key,
            entry,
            deleted,
            previous,
            payload,
            shared,
        })
    }

    fn accept(&mut self, prepared: Vec<CheckedWrite>, responder: Responder, group: &mut CommitGroup) {
        if self.revision == self.limit {
            self.limit += REVISION_BLOCK;
            group.batch.set_revision_limit(self.limit);
        }
        self.revision += 1;

        let mut changes = Vec::with_capacity(prepared.len());
        for CheckedWrite {
            key,
            entry,
            deleted,
            previous,
            payload,
            shared,
        } in prepared
        {
            let spec = &self.specs[usize::from(key.collection.0)];
            let path = key.path();
            let revision = entry.revision;

            if payload.is_some() {
                self.live_bytes += stored_size(path, &entry);
            }
            let mut revision_on_disk = None;
            if let Some(previous) = &previous
                && (!spec.volatile || self.durable_keys.contains(&key))
            {
                self.live_bytes -= stored_size(path, previous);
                revision_on_disk = Some(previous.revision);
            }

            let batch = &mut group.batch;
            match (payload, revision_on_disk) {
                (Some(payload), before) => {
                    batch.put(&spec.name, path, revision, payload, before);
                    if let Some(shared) = shared {
                        batch.share(&spec.name, path, shared);
                    }
                    if spec.volatile {
                        self.durable_keys.insert(key.clone());
                    }
                }
                (None, Some(before)) => {
                    batch.delete(&spec.name, path, revision, before);
                    self.durable_keys.remove(&key);
                }
                (None, None) => {}
            }

            let event = Event {
                revision: entry.revision,
                path: key.path().clone(),
                value: entry.value.clone(),
                deleted,
                previous,
            };
            changes.push((key.collection, event));
            group
                .changed
                .insert(key, if deleted { None } else { Some(entry) });
        }

        group.accepted.push(PendingTransaction { changes, responder });
    }

    fn commit_group(&mut self, group: CommitGroup) {
        if group.accepted.is_empty() {
            return;
        }

        if !group.batch.is_empty()
            && let Err(error) = self.write(group.batch, group.accepted.len())
        {
            let why = self.fail(&error);
            for accepted in group.accepted {
                _ = accepted.responder.send(Err(CommitError::Disk(why.clone())));
            }
            return;
        }

        let mut changes = Vec::new();
        let mut responses = Vec::with_capacity(group.accepted.len());
        for accepted in group.accepted {
            let committed = accepted.changes.iter().map(|(_, event)| Committed {
                revision: event.revision,
                value: event.value.clone(),
            });
            responses.push((accepted.responder, committed.collect()));
            changes.extend(accepted.changes);
        }

        self.shared.apply(changes, self.revision);
        for (responder, committed) in responses {
            _ = responder.send(Ok(committed));
        }
    }

    /// Advances the compaction of the log. Heartbeats arrive all the time, so this needs no timer.
    fn compact(&mut self) {
        if self.failed.is_some() {
            return;
        }

        let result = self.disk.compact(self.live_bytes, || {
            objects_on_disk(&self.shared.read(), &self.specs, &self.durable_keys)
        });
        if let Err(error) = result {
            self.fail(&error);
        }
    }

    /// Like the compaction, this relies on heartbeats instead of a timer.
    fn probe_failed_disk(&mut self) {
        if self.next_probe.take_if(|due| *due <= Instant::now()).is_none() {
            return;
        }

        if self.disk.probe().is_ok() {
            tracing::info!("the disk accepts writes again: the store must be reopened");
            self.shared.disk_recovered.cancel();
        } else {
            self.next_probe = Some(Instant::now() + PROBE_INTERVAL);
        }
    }

    fn fail(&mut self, error: &io::Error) -> Arc<str> {
        tracing::error!(reason = %error, "a write to the disk failed: the store refuses writes until \
            it is reopened; reads still work");
        let why: Arc<str> = error.to_string().into();
        self.failed = Some(why.clone());
        // After any other error, the store might not open again, and the reads would be lost too.
        if matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        ) {
            self.next_probe = Some(Instant::now() + PROBE_INTERVAL);
        }
        self.shared.set_failed(&why);
        why
    }

    fn write(&mut self, batch: Batch, writes: usize) -> io::Result<()> {
        let start = Instant::now();
        self.disk.write(batch)?;
        metrics::histogram!("svcnet_store_commit_duration_seconds").record(start.elapsed().as_secs_f64());
        metrics::counter!("svcnet_store_commits_total").increment(1);
        metrics::counter!("svcnet_store_writes_total").increment(writes as u64);
        Ok(())
    }

    fn is_durable(&self, write: &Write) -> bool {
        !self.spec(write.key.collection).volatile || write.change.template().is_durable()
    }

    fn spec(&self, collection: Collection) -> &CollectionSpec {
        &self.specs[usize::from(collection.0)]
    }
}
