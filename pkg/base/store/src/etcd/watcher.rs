//! Fills memory from etcd: with one list, then one watch of all keys, which resumes where it was interrupted.
//!
//! Only events show which revision memory has reached. If another user of the etcd has written its latest
//! revision, the store writes a value of its own and waits for that. etcd could report the progress of a
//! watch, but before 3.4.25 and 3.5.8 this response may overtake events (etcd issue 15220): in one of 177
//! kill tests, a list missed an acknowledged deletion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::channel::{CallError, Channel, Stream};
use super::codec::{Codec, DecodeError, Path};
use super::wire::{
    KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use super::{SYNC_TIMEOUT, open_error};
use crate::error::OpenError;
use crate::history::Event;
use crate::key::Collection;
use crate::memory::Shared;
use crate::value::Entry;

const PAGE_SIZE: i64 = 1000;
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// How long a watch may be idle before a progress request is sent, and the timeout of that request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a watch may lag behind a write that another member has acknowledged. Readers wait for it
/// ([`SYNC_TIMEOUT`]).
const LAG_MAX: Duration = Duration::from_secs(3);
/// gRPC's `OUT_OF_RANGE`: etcd has compacted the requested revision.
const OUT_OF_RANGE: u32 = 11;
/// The value `DELETE` of `Event.EventType`.
const DELETED: i32 = 1;

/// All objects at one revision.
#[derive(Debug)]
pub(crate) struct InitialList {
    pub(crate) revision: u64,
    /// The objects of each collection, in the order of the specs.
    pub(crate) entries: Vec<BTreeMap<Path, Entry>>,
}

/// Lists all objects at one revision.
pub(crate) async fn list(channel: &Channel, codec: &Codec) -> Result<InitialList, OpenError> {
    let (mut key, range_end) = codec.objects();
    let mut listed = InitialList {
        revision: 0,
        entries: (0..codec.collections()).map(|_| BTreeMap::new()).collect(),
    };
    // etcd's revision of the list, without the offset; 0 before the first response.
    let mut list_revision = 0;
    loop {
        let request = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            limit: PAGE_SIZE,
            revision: list_revision,
            ..RangeRequest::default()
        };

        let response: RangeResponse = match channel.call("/etcdserverpb.KV/Range", &request).await {
            // Start again if etcd compacted the revision in the meantime.
            Err(CallError::Refused {
                code: OUT_OF_RANGE, ..
            }) if list_revision > 0 => {
                (key, _) = codec.objects();
                list_revision = 0;
                for entries in &mut listed.entries {
                    entries.clear();
                }
                continue;
            }
            result => result.map_err(open_error)?,
        };

        if list_revision == 0 {
            list_revision = response.header.map_or(0, |h| h.revision);
            listed.revision = codec.revisions.to_client(list_revision);
        }

        for kv in &response.kvs {
            follow_keys(codec, kv).await.map_err(OpenError::Etcd)?;
            add_to_list(codec, kv, &mut listed)?;
        }

        match response.kvs.last() {
            Some(last) if response.more => key = [last.key.as_ref(), &[0]].concat().into(),
            _ => return Ok(listed),
        }
    }
}

/// Reports a change of the keys, and fetches the key of an object if another server has just introduced it.
async fn follow_keys(codec: &Codec, kv: &KeyValue) -> Result<(), String> {
    let Some(follower) = &codec.key_follower else {
        return Ok(());
    };

    let name = follower.source.value_name();
    if kv.key.ends_with(name.as_bytes()) && kv.key == codec.value_key(name) {
        follower.changed.notify_one();
    }
    let prepared = follower.prepare_for(&kv.value).await;
    prepared.map_err(|error| format!("cannot fetch a new encryption key: {error:#}"))
}

fn add_to_list(codec: &Codec, kv: &KeyValue, listed: &mut InitialList) -> Result<(), OpenError> {
    let Some((collection, path)) = codec.parse_key(&kv.key) else {
        return Ok(());
    };

    let revision = codec.revisions.to_client(kv.mod_revision);
    let value = codec.decode(&kv.key, &kv.value, revision).map_err(|error| {
        let what = String::from_utf8_lossy(&kv.key).into_owned();
        match error {
            DecodeError::Key(id) => OpenError::Key {
                path: codec.prefix().into(),
                keys: codec.key_file(),
                id,
                what,
            },
            DecodeError::Damaged(why) => OpenError::Etcd(format!("invalid value of {what}: {why}")),
        }
    })?;
    listed.entries[usize::from(collection.0)].insert(path.into(), Entry { revision, value });
    Ok(())
}

enum WatchEnd {
    /// The revision to resume from is compacted.
    Compacted,
    Broken(String),
}

impl From<CallError> for WatchEnd {
    fn from(error: CallError) -> Self {
        Self::Broken(error.to_string())
    }
}

/// The deadlines of a watch.
struct WatchDeadlines {
    /// When the watch has been idle for too long.
    idle: Instant,
    is_progress_requested: bool,
    lag: Option<Lag>,
}

/// A revision that the watch has yet to reach.
#[derive(Clone, Copy)]
struct Lag {
    revision: u64,
    deadline: Instant,
}

impl Lag {
    fn new(revision: u64) -> Self {
        Self {
            revision,
            deadline: Instant::now() + LAG_MAX,
        }
    }
}

impl WatchDeadlines {
    fn new() -> Self {
        Self {
            idle: Instant::now() + IDLE_TIMEOUT,
            is_progress_requested: false,
            lag: None,
        }
    }

    /// Resets the deadlines after a response. Memory is at `revision`, and should reach `requested`.
    fn reset(&mut self, revision: u64, requested: u64) {
        self.idle = Instant::now() + IDLE_TIMEOUT;
        self.is_progress_requested = false;
        if self.lag.is_some_and(|lag| lag.revision <= revision) {
            self.lag = if requested > revision {
                Some(Lag::new(requested))
            } else {
                None
            };
        }
    }

    fn earliest(&self) -> Instant {
        self.lag.map_or(self.idle, |lag| lag.deadline.min(self.idle))
    }
}

/// Keeps memory up to date with etcd.
pub(crate) struct EtcdWatcher {
    pub(crate) channel: Arc<Channel>,
    pub(crate) codec: Arc<Codec>,
    pub(crate) shared: Arc<Shared>,
    /// A revision that a reader waits for.
    pub(crate) progress: watch::Receiver<u64>,
}

impl EtcdWatcher {
    pub(crate) async fn run(mut self) {
        let mut delay = RETRY_FIRST;
        let mut is_reported = false;
        loop {
            let before = self.shared.read().revision;
            let end = self.watch_once(&mut is_reported).await;
            if self.shared.read().revision > before {
                delay = RETRY_FIRST;
            }

            let why = match end {
                WatchEnd::Compacted => match list(&self.channel, &self.codec).await {
                    Ok(listed) => {
                        tracing::warn!(
                            revision = listed.revision,
                            "the watch revision was compacted: listed everything again"
                        );
                        self.shared.replace(listed.revision, listed.entries);
                        if let Some(follower) = &self.codec.key_follower {
                            follower.changed.notify_one();
                        }
                        continue;
                    }
                    Err(error) => error.to_string(),
                },
                WatchEnd::Broken(why) => why,
            };

            if !is_reported {
                tracing::warn!(
                    reason = why,
                    "etcd is unreachable: only reads that accept stale data work"
                );
                is_reported = true;
            }
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_MAX);
        }
    }

    async fn watch_once(&mut self, is_reported: &mut bool) -> WatchEnd {
        let position = self.shared.read().revision;
        let (key, range_end) = self.codec.all_keys();
        let create = WatchRequest {
            create: Some(WatchCreateRequest {
                key,
                range_end,
                start_revision: self.codec.revisions.to_etcd(position + 1),
                prev_kv: true,
            }),
            ..WatchRequest::default()
        };

        let opened = self.channel.stream("/etcdserverpb.Watch/Watch", &create).await;
        // The stream lasts as long as its request body.
        let (requests, mut responses) = match opened {
            Ok(opened) => opened,
            Err(error) => return error.into(),
        };

        let end = self.read(position, &requests, &mut responses, is_reported).await;
        if matches!(end, WatchEnd::Broken(_)) {
            // Watch another member next, as this one may be disconnected or lag behind.
            self.channel.disconnect(responses.connection()).await;
        }
        end
    }

    async fn read(
        &mut self,
        position: u64,
        requests: &mpsc::Sender<Bytes>,
        responses: &mut Stream,
        is_reported: &mut bool,
    ) -> WatchEnd {
        let mut deadlines = WatchDeadlines::new();
        let mut has_idled = false;
        loop {
            // `next` keeps partial data when it is dropped.
            let response: Result<Option<WatchResponse>, _> = tokio::select! {
                response = responses.next() => response,

                changed = self.progress.changed() => {
                    if changed.is_err() {
                        return WatchEnd::Broken("the store is closed".to_string());
                    }
                    let requested = *self.progress.borrow_and_update();
                    deadlines.lag.get_or_insert(Lag::new(requested));
                    self.write_progress_key();
                    continue;
                }

                () = sleep_until(deadlines.earliest()) => {
                    if deadlines.lag.is_some_and(|lag| lag.deadline <= Instant::now()) {
                        return WatchEnd::Broken("the watched member lags behind the others".to_string());
                    }
                    if deadlines.is_progress_requested {
                        return WatchEnd::Broken("the watch timed out".to_string());
                    }

                    // Newer releases of etcd report no progress before the watch's first revision exists.
                    // The write is not repeated, because an etcd with an alarm keeps refusing it.
                    if !has_idled && self.shared.read().revision == position {
                        self.write_progress_key();
                    }
                    has_idled = true;

                    deadlines.is_progress_requested = true;
                    deadlines.idle = Instant::now() + IDLE_TIMEOUT;
                    let progress = WatchRequest {
                        progress: Some(WatchProgressRequest {}),
                        ..WatchRequest::default()
                    };
                    _ = requests.try_send(svcnet_grpc::frame(&progress));
                    continue;
                }
            };

            match response {
                Err(error) => return error.into(),
                Ok(None) => return WatchEnd::Broken("the watch was closed".to_string()),
                Ok(Some(response)) if response.compact_revision > 0 => return WatchEnd::Compacted,
                Ok(Some(response)) if response.canceled => return WatchEnd::Broken(response.cancel_reason),
                Ok(Some(response)) => {
                    if response.created && self.codec.revisions.of_header(response.header) < position {
                        tracing::error!("etcd's revision went backwards: was it restored from a backup?");
                        return WatchEnd::Compacted;
                    }

                    for event in &response.events {
                        if let Some(kv) = &event.kv
                            && let Err(why) = follow_keys(&self.codec, kv).await
                        {
                            return WatchEnd::Broken(why);
                        }
                    }

                    if *is_reported {
                        *is_reported = false;
                        tracing::info!("etcd is reachable again");
                    }
                    self.apply(response);
                    deadlines.reset(self.shared.read().revision, *self.progress.borrow());
                }
            }
        }
    }

    fn apply(&self, response: WatchResponse) {
        let mut changes = Vec::with_capacity(response.events.len());
        let mut last = 0;
        for event in response.events {
            let Some(kv) = event.kv else { continue };
            last = last.max(self.codec.revisions.to_client(kv.mod_revision));
            if let Some(change) = self.change(&kv, event.kind == DELETED, event.prev_kv.as_ref()) {
                changes.push(change);
            }
        }

        if last > 0 {
            self.shared.apply(changes, last);
        }
    }

    /// Writes a value that this watch will see after all earlier changes. etcd's own `WatchProgressRequest`
    /// is no alternative: before 3.4.25 and 3.5.8, its response may overtake events (etcd issue 15220).
    fn write_progress_key(&self) {
        let channel = self.channel.clone();
        let put = PutRequest {
            key: self.codec.value_key("tick"),
            ..PutRequest::default()
        };
        let request = TxnRequest::unconditional(vec![RequestOp::put(put)]);

        tokio::spawn(timeout(SYNC_TIMEOUT, async move {
            while channel
                .call::<TxnResponse>("/etcdserverpb.KV/Txn", &request)
                .await
                .is_err()
            {
                sleep(RETRY_FIRST).await;
            }
        }));
    }

    fn change(&self, kv: &KeyValue, deleted: bool, before: Option<&KeyValue>) -> Option<(Collection, Event)> {
        let (collection, path) = self.codec.parse_key(&kv.key)?;
        let revision = self.codec.revisions.to_client(kv.mod_revision);
        let stored = if deleted {
            before.map(|kv| &kv.value)
        } else {
            Some(&kv.value)
        };

        let value = match stored.map(|stored| self.codec.decode(&kv.key, stored, revision)) {
            Some(Ok(value)) => Some(value),
            Some(Err(error)) => {
                let key = String::from_utf8_lossy(&kv.key);
                tracing::error!(%key, reason = ?error, "an object in etcd cannot be read");
                None
            }
            None => None,
        };

        // An unreadable object counts as deleted, with its last known state.
        let previous = self.shared.read().entry(collection, path).cloned();
        let deleted = deleted || value.is_none();
        let value = value.or_else(|| previous.as_ref().map(|p| p.value.clone()))?;
        if deleted && previous.is_none() {
            return None;
        }

        let event = Event {
            revision,
            path: path.into(),
            value,
            deleted,
            previous,
        };
        Some((collection, event))
    }
}
