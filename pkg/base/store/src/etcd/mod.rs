//! The store on etcd, for several servers.
//!
//! # Layout
//! | etcd key | value |
//! |---|---|
//! | PREFIX `/o/` COLLECTION `/` NAMESPACE `/` NAME | the object, in the format of [`codec`] |
//! | PREFIX `/m/compact` | the revision up to which a server has compacted |
//! | PREFIX `/m/restoring` | exists while a snapshot is restored ([`restore`]) |
//! | PREFIX `/m/revisions-ahead` | the offset of revisions to etcd's ([`revisions`]) |
//! | PREFIX `/m/api-port/` MEMBER | the port of the API on the host of a managed member ([`admin`]) |
//! | PREFIX `/m/maintenance` | exists while a server changes or defragments managed members ([`lock`]) |
//! | PREFIX `/m/…` | [`SharedValues`], such as the cluster's keys |
//!
//! # Reads
//! Every server has all objects in memory, filled by one list at start and one watch afterwards
//! ([`watcher`]). Revisions are etcd's, plus an offset if the store was restored from a snapshot
//! ([`revisions`]). Memory lags slightly behind: [`Etcd::sync`] requests etcd's revision (linearized, one
//! request for all concurrent callers) and returns when memory has reached it.
//!
//! # Writes
//! A transaction compares the revisions of the object and of those it relies on, and puts or deletes. It is
//! acknowledged when etcd has it on the disks of a quorum, and memory has it too. If the connection breaks in
//! between, the result is unknown, which the caller learns ([`CommitError::Unknown`]), as a blind retry could
//! apply the write twice.
//!
//! # What will not scale
//! As for the embedded store, all objects are in the memory of each server.
//!
//! The etcd client is hand-written: two dozen messages over HTTP/2, which svcnet has anyway. The crate
//! `etcd-client` needs `protoc` to build.

mod admin;
mod channel;
mod codec;
mod config;
mod key_follower;
mod large;
mod lock;
mod maintenance;
mod managed;
mod reencrypt;
mod refusal;
mod restore;
mod revisions;
mod values;
mod watcher;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use svcnet_sync::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

pub use self::admin::{AlarmKind, EtcdAdmin, EtcdAlarm, EtcdMember, MemberStatus};
use self::channel::{CallError, Channel};
use self::codec::Codec;
pub use self::config::{Endpoint, EndpointError, EtcdConfig, MANAGED_ETCD_HOST, Resolve};
pub(crate) use self::key_follower::KeyFollower;
pub use self::key_follower::KeySource;
pub use self::lock::{LockError, MaintenanceLock};
use self::refusal::Refusal;
pub use self::restore::{restore_etcd, salvage_etcd};
use self::revisions::Revisions;
pub use self::values::SharedValues;
use self::wire::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use crate::error::{CommitError, OpenError, SyncError};
use crate::key::{CollectionSpec, Key};
use crate::keyring::Keyring;
use crate::memory::Shared;
use crate::value::Change;
use crate::write::{Committed, Write};

/// How long a reader waits for memory to reach etcd's revision.
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a writer waits for its write to appear in memory. The write is committed either way.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long closing waits for cleanup. Leases expire by themselves later.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// If memory does not reach a revision within this time, another etcd client may have written it outside the
/// watched prefix. The store then writes a value of its own, which advances the watch.
const PROGRESS_AFTER: Duration = Duration::from_millis(100);
/// How long a full etcd is reported after it has refused a write. The controllers' Lease is written more
/// often.
const NO_SPACE_REPORT_DURATION: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Etcd {
    shared: Arc<Shared>,
    channel: Arc<Channel>,
    codec: Arc<Codec>,
    syncs: mpsc::Sender<oneshot::Sender<Result<u64, SyncError>>>,
    /// The last write that etcd refused because it is full.
    no_space: Mutex<Option<NoSpace>>,
    /// Tasks that clean up when the store is closed.
    tasks: TaskTracker,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

#[derive(Debug)]
struct NoSpace {
    at: Instant,
    reason: Arc<str>,
}

impl Etcd {
    /// Loads and follows etcd's content. `shared` creates the memory for it.
    pub(crate) async fn open(
        config: &EtcdConfig,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
        key_follower: Option<KeyFollower>,
        shared: impl FnOnce(watcher::InitialList) -> Arc<Shared>,
    ) -> Result<Self, OpenError> {
        let channel = Arc::new(Channel::new(config)?);
        let mut codec = Codec::new(&config.prefix, specs, keyring);
        codec.key_follower = key_follower;
        if restore::is_in_progress(&channel, &codec)
            .await
            .map_err(open_error)?
        {
            let why = "a snapshot restore is running or was interrupted: wait for `svcnet store restore`, or \
                run it again";
            return Err(OpenError::Etcd(why.to_string()));
        }

        let revisions = Revisions::of(&channel, &codec).await.map_err(open_error)?;
        let codec = Arc::new(codec.with_revisions(revisions));

        let listed = watcher::list(&channel, &codec).await?;
        let shared = shared(listed);

        let stop = CancellationToken::new();
        let progress = watch::Sender::new(0);
        let watcher = watcher::EtcdWatcher {
            channel: channel.clone(),
            codec: codec.clone(),
            shared: shared.clone(),
            progress: progress.subscribe(),
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.run()));

        let compactor = maintenance::Compactor::new(channel.clone(), codec.clone(), shared.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(compactor.run()));

        let (syncs, requests) = mpsc::channel(1024);
        let reader = RevisionReader {
            channel: channel.clone(),
            codec: codec.clone(),
            shared: shared.clone(),
            progress,
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(reader.run(requests)));

        Ok(Self {
            shared,
            channel,
            codec,
            syncs,
            no_space: Mutex::default(),
            tasks: TaskTracker::new(),
            _stop_on_drop: stop.clone().drop_guard(),
            stop,
        })
    }

    /// Waits until memory has everything that any server acknowledged before this call.
    pub(crate) async fn sync(&self) -> Result<u64, SyncError> {
        let (sender, response) = oneshot::channel();
        self.syncs.send(sender).await.map_err(|_| closed())?;
        response.await.map_err(|_| closed())?
    }

    /// Why etcd refuses all writes, if it has just done so.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        let no_space = self.no_space.lock();
        let no_space = no_space.as_ref()?;
        if no_space.at.elapsed() >= NO_SPACE_REPORT_DURATION {
            return None;
        }
        Some(no_space.reason.clone())
    }

    /// Applies writes atomically.
    pub(crate) async fn commit(&self, writes: Vec<Write>) -> Result<Vec<Committed>, CommitError> {
        let Some(first) = writes.first().map(|w| w.key.clone()) else {
            return Ok(Vec::new());
        };

        let response = if large::is_large(&writes) {
            self.commit_large(&writes).await?
        } else {
            self.commit_plain(&writes, &first).await?
        };

        let revision = self.codec.revisions.of_header(response.header);
        // Wait, so that the next reader sees the write. If the watch is down, the write is committed anyway.
        _ = timeout(VISIBILITY_TIMEOUT, self.shared.wait_for_revision(revision)).await;

        let committed = writes.into_iter().map(|write| Committed {
            revision,
            value: match write.change {
                Change::Put(template) | Change::Delete(template) => template.fill(revision),
            },
        });
        Ok(committed.collect())
    }

    /// One comparison for each object that the writes rely on, and one operation for each write.
    async fn commit_plain(&self, writes: &[Write], first: &Key) -> Result<TxnResponse, CommitError> {
        let mut request = TxnRequest::default();
        for write in writes {
            request.compare.push(self.compare(&write.key, write.expect));
            for (key, revision) in &write.guards {
                request.compare.push(self.compare(key, Some(*revision)));
            }
            request.success.push(self.operation(write)?);
        }
        request.failure = request
            .compare
            .iter()
            .map(|compare| read_op(compare.key.clone()))
            .collect();

        let response: TxnResponse = self
            .channel
            .call("/etcdserverpb.KV/Txn", &request)
            .await
            .map_err(|error| self.commit_failed(error))?;
        if !response.succeeded {
            return Err(self.conflict(&request, &response, first));
        }
        Ok(response)
    }

    /// Converts the error of a transaction, and records if etcd is full.
    fn commit_failed(&self, error: CallError) -> CommitError {
        let (message, refusal) = match error {
            CallError::Unreachable(why) | CallError::Leaderless(why) => {
                return CommitError::Unavailable(why.into());
            }
            CallError::Broken(why) => return CommitError::Unknown(why.into()),
            CallError::Refused { message, refusal, .. } => (message, refusal),
        };

        let why = match refusal.remedy(self.channel.is_managed()) {
            Some(remedy) => format!("{message}: {remedy}"),
            None => message,
        };

        // etcd refused the request before processing it, so a retry may succeed.
        if refusal == Refusal::TooManyRequests {
            return CommitError::Unavailable(why.into());
        }
        if refusal == Refusal::NoSpace {
            *self.no_space.lock() = Some(NoSpace {
                at: Instant::now(),
                reason: why.as_str().into(),
            });
        }
        CommitError::Disk(why.into())
    }

    fn compare(&self, key: &Key, expect: Option<u64>) -> Compare {
        Compare {
            target: values::TARGET_MOD,
            key: self.codec.key(key),
            mod_revision: Some(expect.map_or(0, |revision| self.codec.revisions.to_etcd(revision))),
            ..Compare::default()
        }
    }

    fn operation(&self, write: &Write) -> Result<RequestOp, CommitError> {
        let key = self.codec.key(&write.key);
        Ok(match &write.change {
            Change::Put(template) => {
                let value = self
                    .codec
                    .encode(&write.key, template)
                    .map_err(|error| CommitError::Disk(error.to_string().into()))?;
                RequestOp::put(PutRequest { key, value, lease: 0 })
            }
            Change::Delete(_) => RequestOp::delete(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        })
    }

    /// Determines which check failed: that of the object itself, or of one that the write relies on.
    fn conflict(&self, request: &TxnRequest, response: &TxnResponse, first: &Key) -> CommitError {
        let mut current = None;
        for (compare, op) in request.compare.iter().zip(&response.responses) {
            let found = op.range.as_ref().and_then(|range| range.kvs.first());
            if Some(found.map_or(0, |kv| kv.mod_revision)) == compare.mod_revision {
                continue;
            }
            let Some((_, path)) = self.codec.parse_key(&compare.key) else {
                continue;
            };
            if compare.key != self.codec.key(first) {
                return CommitError::Guard { path: path.into() };
            }
            current = found.map(|kv| self.codec.revisions.to_client(kv.mod_revision));
        }

        CommitError::Conflict { current }
    }

    /// Stores an object with a lease, so that it exists until this server exits or the returned token is
    /// cancelled.
    pub(crate) fn put_with_lease(&self, key: &Key, value: &crate::Template) -> CancellationToken {
        let stop = self.stop.child_token();
        let Ok(value) = self.codec.encode(key, value) else {
            return stop;
        };

        let record = maintenance::ServerRecord {
            channel: self.channel.clone(),
            key: self.codec.key(key),
            value,
            stop: stop.clone(),
        };
        self.tasks.spawn(record.run());
        stop
    }

    /// Stops the background tasks.
    pub(crate) async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        _ = timeout(CLOSE_TIMEOUT, self.tasks.wait()).await;
    }
}

/// Builds the operation that reads a key if the transaction fails.
fn read_op(key: Bytes) -> RequestOp {
    RequestOp {
        range: Some(RangeRequest {
            key,
            keys_only: true,
            ..RangeRequest::default()
        }),
        ..RequestOp::default()
    }
}

fn open_error(error: CallError) -> OpenError {
    OpenError::Etcd(error.to_string())
}

fn closed() -> SyncError {
    SyncError("the store is closed".into())
}

/// Requests etcd's revision, once for all concurrent callers.
struct RevisionReader {
    channel: Arc<Channel>,
    codec: Arc<Codec>,
    shared: Arc<Shared>,
    progress: watch::Sender<u64>,
}

impl RevisionReader {
    async fn run(self, mut requests: mpsc::Receiver<oneshot::Sender<Result<u64, SyncError>>>) {
        let mut waiting = Vec::new();
        while requests.recv_many(&mut waiting, 1024).await > 0 {
            let mut result = self.current_revision().await;
            // A member that has just lost its quorum does not respond, but the next one does. The request is
            // safe to retry.
            if matches!(result, Err(CallError::Broken(_))) && self.channel.has_other_endpoints() {
                result = self.current_revision().await;
            }

            let waiting = std::mem::take(&mut waiting);
            match result {
                Ok(revision) => {
                    if self.shared.read().revision >= revision {
                        notify(waiting, &Ok(revision));
                        continue;
                    }

                    // The next request does not wait for this response.
                    let shared = self.shared.clone();
                    let progress = self.progress.clone();
                    tokio::spawn(async move {
                        let result = wait_for_revision(&shared, &progress, revision).await;
                        notify(waiting, &result);
                    });
                }
                Err(error) => notify(waiting, &Err(SyncError(error.to_string().into()))),
            }
        }
    }

    async fn current_revision(&self) -> Result<u64, CallError> {
        let request = RangeRequest {
            key: self.codec.value_key("compact"),
            keys_only: true,
            ..RangeRequest::default()
        };
        let response: RangeResponse = self.channel.call("/etcdserverpb.KV/Range", &request).await?;
        Ok(self.codec.revisions.of_header(response.header))
    }
}

/// Waits until memory has a revision, and prompts the watcher through `progress` if that takes too long.
async fn wait_for_revision(
    shared: &Shared,
    progress: &watch::Sender<u64>,
    revision: u64,
) -> Result<u64, SyncError> {
    let reached = async {
        while timeout(PROGRESS_AFTER, shared.wait_for_revision(revision))
            .await
            .is_err()
        {
            progress.send_if_modified(|requested| {
                if *requested >= revision {
                    return false;
                }
                *requested = revision;
                true
            });
            tokio::time::sleep(PROGRESS_AFTER).await;
        }
    };

    timeout(SYNC_TIMEOUT, reached)
        .await
        .map_err(|_| SyncError("the etcd watch lags behind".into()))?;
    Ok(revision)
}

fn notify(waiting: Vec<oneshot::Sender<Result<u64, SyncError>>>, result: &Result<u64, SyncError>) {
    for sender in waiting {
        _ = sender.send(result.clone());
    }
}
