//! Memory accounting for response bodies.
//!
//! A response stays in memory until the client has read it. A [`Download`] reserves that memory from a shared
//! budget. When the budget is exhausted, clients that have held a reservation for too long are disconnected.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use svcnet_api::ApiError;
use svcnet_store::{Collection, Entry, Store};
use svcnet_sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::memory::{Grant, Memory, Reservation};
use super::pins::{PinnedList, Pins};
use super::pool::{Capacity, Pool};
use super::{Allowance, ClientClass};

/// The maximum number of response bytes that a connection buffers.
const BUFFER_BYTES: usize = 512 << 10;
/// How often a waiting request looks for downloads that have become too old.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);
/// The number of pinned lists that fill a client's share. It bounds their buffers.
const PINNED_LISTS_MAX: usize = 8;

/// The memory budget for responses, and the downloads that currently use it.
#[derive(Debug)]
pub(super) struct Downloads {
    pub(super) memory: Memory,
    /// The age at which a download is aborted if another request has to wait for memory.
    age_max: Duration,
    next_id: AtomicU64,
    /// The downloads that hold memory, oldest first.
    active: Mutex<BTreeMap<u64, ActiveDownload>>,
    pins: Pins,
}

#[derive(Debug)]
struct ActiveDownload {
    since: Instant,
    /// Closes the download's connection when cancelled.
    abort: CancellationToken,
}

/// The memory reservation for one response, or for one batch of watch events.
#[derive(Debug)]
pub struct Download {
    allowance: Allowance,
    reservation: Reservation,
    /// This download's key in [`Downloads::active`], or `None` if it holds no reservation.
    id: Option<u64>,
    pinned: Option<Arc<PinnedList>>,
}

/// A chunk of a response body. It keeps the reservation alive until the connection has written the chunk.
struct Chunk {
    bytes: Bytes,
    _download: Arc<Download>,
}

impl Downloads {
    pub(super) fn new(capacity: Capacity, age_max: Duration) -> Self {
        Self {
            memory: Memory::new(capacity, Pool::new(Capacity::Slots(1))),
            age_max,
            next_id: AtomicU64::new(0),
            active: Mutex::default(),
            pins: Pins::default(),
        }
    }

    /// Disconnects clients that have held a reservation for at least `age_max`.
    ///
    /// The connection's write timeout is not sufficient, because it detects neither a stalled HTTP/2 stream
    /// nor a client that reads very slowly.
    fn evict(&self) {
        for ActiveDownload { since, abort } in self.active.lock().values() {
            if since.elapsed() < self.age_max {
                return;
            }

            if !abort.is_cancelled() {
                metrics::counter!("svcnet_apiserver_slow_readers_total").increment(1);
                abort.cancel();
            }
        }
    }
}

impl Download {
    pub(super) fn new(allowance: Allowance) -> Self {
        Self {
            allowance,
            reservation: Reservation::default(),
            id: None,
            pinned: None,
        }
    }

    /// Returns the number of bytes to reserve for sending `bytes` of stored objects without copying them.
    ///
    /// The full size is normally charged, because a slow reader keeps the objects in memory after the store
    /// has replaced them. System clients (nodes and controllers) are trusted not to abuse this and are
    /// charged at most the size of the connection's buffers. Otherwise, a node on a slow link would delay the
    /// list requests of other nodes.
    pub fn cost_of_stored(&self, bytes: usize) -> usize {
        if self.allowance.level.class == ClientClass::System {
            bytes.min(BUFFER_BYTES)
        } else {
            bytes
        }
    }

    /// Like [`Self::cost_of_stored`], for a list that takes `overhead_bytes` besides its objects. A large
    /// list is charged in full only while slow readers keep many replaced objects in memory.
    pub fn pin_list(
        &mut self,
        store: &Store,
        collection: Collection,
        entries: &[Entry],
        overhead_bytes: usize,
    ) -> usize {
        let bytes: usize = entries.iter().map(|entry| entry.value.len()).sum();
        let full_cost = self.cost_of_stored(bytes + overhead_bytes);

        let Downloads { memory, pins, .. } = &self.allowance.level.downloads;
        let share = memory.pool.amount_max();
        let pinned_cost = share / PINNED_LISTS_MAX + overhead_bytes;
        if full_cost <= pinned_cost || pins.replaced_bytes(store) > share {
            return full_cost;
        }

        self.pinned = Some(pins.pin(collection, entries));
        pinned_cost
    }

    /// Tries to reserve a total of `bytes` without waiting. On failure, the previous reservation is released.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        if self.reservation.missing(bytes) == 0 {
            return true;
        }

        self.release();
        let memory = &self.allowance.level.downloads.memory;
        let Some(grant) = memory.try_acquire(&self.allowance.client, 0, bytes) else {
            self.pinned = None;
            return false;
        };

        self.add_grant(grant);
        true
    }

    /// Reserves a total of `bytes`, waiting for memory if necessary.
    ///
    /// The caller should not hold references to stored objects while waiting, because no reservation covers
    /// them.
    pub async fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        if self.try_reserve(bytes) {
            return Ok(());
        }

        let Allowance {
            level,
            client,
            deadline,
            ..
        } = self.allowance.clone();
        let mut granted = pin!(level.downloads.memory.acquire(&client, 0, bytes, deadline));
        let grant = loop {
            level.downloads.evict();
            if let Ok(grant) = timeout(EVICTION_INTERVAL, &mut granted).await {
                break grant?;
            }
        };
        self.add_grant(grant);
        Ok(())
    }

    /// Adjusts the reservation to the actual size of the response, once the response has been built.
    pub fn resize(&mut self, bytes: usize) {
        let pool = &self.allowance.level.downloads.memory.pool;
        if self.reservation.has_overflow_slot() && bytes > pool.amount_max() {
            return;
        }

        let share = pool.charge(&self.allowance.client, bytes);
        self.reservation = Reservation::default();
        self.add_grant(Grant::Bytes(bytes, share));
    }

    /// Wraps `bytes` so that the reservation is held until the returned buffer is dropped.
    pub fn attach(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Chunk {
            bytes,
            _download: self.clone(),
        })
    }

    fn add_grant(&mut self, grant: Grant) {
        self.reservation.add(grant);
        if self.id.is_some() {
            return;
        }

        let downloads = &self.allowance.level.downloads;
        let id = downloads.next_id.fetch_add(1, Ordering::Relaxed);
        let download = ActiveDownload {
            since: Instant::now(),
            abort: self.allowance.abort.clone(),
        };
        downloads.active.lock().insert(id, download);
        self.id = Some(id);
    }

    fn release(&mut self) {
        self.reservation = Reservation::default();
        if let Some(id) = self.id.take() {
            self.allowance.level.downloads.active.lock().remove(&id);
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.release();
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
