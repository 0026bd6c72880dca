//! The memory of responses, which the server holds for as long as their clients take to read them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use svcnet_api::ApiError;
use svcnet_sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::memory::{Grant, Memory, Reservation};
use super::pool::{Capacity, Pool};
use super::{Allowance, ClientClass};

/// The maximum number of a response's bytes in the buffers of its connection.
const BUFFER_BYTES: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct Downloads {
    pub(super) memory: Memory,
    /// How long a download may hold memory that others wait for.
    age_max: Duration,
    next_id: AtomicU64,
    /// The downloads that hold memory, oldest first.
    started: Mutex<BTreeMap<u64, Started>>,
}

#[derive(Debug)]
struct Started {
    since: Instant,
    /// Closes the download's connection when cancelled.
    abort: CancellationToken,
}

/// The memory of one response, or of some events of a watch.
#[derive(Debug)]
pub struct Download {
    allowance: Allowance,
    reservation: Reservation,
    /// The key in [`Downloads::started`].
    id: Option<u64>,
}

/// A part of a response, which keeps its download alive until the connection has written it.
struct Part {
    bytes: Bytes,
    _download: Arc<Download>,
}

impl Downloads {
    pub(super) fn new(bytes: usize, age_max: Duration) -> Self {
        Self {
            memory: Memory::new(bytes, Pool::new(Capacity::Slots(1))),
            age_max,
            next_id: AtomicU64::new(0),
            started: Mutex::default(),
        }
    }

    /// Disconnects the clients that have held memory for too long. The write timeout of a connection does not
    /// notice an HTTP/2 stream that stalls, or a client that reads very slowly.
    fn evict(&self) {
        for Started { since, abort } in self.started.lock().values() {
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
        }
    }

    /// The bytes to reserve for sending stored objects of this size without copying them. They count in full,
    /// because a slow reader keeps them alive after they were replaced. Nodes and controllers are trusted not
    /// to exploit that, so that a node on a slow link does not delay the lists of other nodes.
    pub fn cost_of_stored(&self, bytes: usize) -> usize {
        if self.allowance.level.class == ClientClass::System {
            bytes.min(BUFFER_BYTES)
        } else {
            bytes
        }
    }

    /// Reserves a total of `bytes` if there is room now.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        if self.reservation.missing(bytes) == 0 {
            return true;
        }

        self.release();
        let memory = &self.allowance.level.downloads.memory;
        let Some(grant) = memory.try_acquire(&self.allowance.client, 0, bytes) else {
            return false;
        };

        self.hold(grant);
        true
    }

    /// Waits until a total of `bytes` is reserved. The caller should hold no stored objects meanwhile.
    pub async fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        if self.try_reserve(bytes) {
            return Ok(());
        }

        let downloads = &self.allowance.level.downloads;
        downloads.evict();
        let grant = downloads.memory.acquire(&self.allowance.client, 0, bytes).await?;
        self.hold(grant);
        Ok(())
    }

    /// Replaces the reservation with the size of the response that has been built.
    pub fn resize(&mut self, bytes: usize) {
        let pool = &self.allowance.level.downloads.memory.pool;
        if self.reservation.has_overflow_slot() && bytes > pool.amount_max() {
            return;
        }

        let share = pool.charge(&self.allowance.client, bytes);
        self.reservation = Reservation::default();
        self.hold(Grant::Bytes(bytes, share));
    }

    /// Keeps the reservation for as long as the returned bytes exist.
    pub fn attach(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Part {
            bytes,
            _download: self.clone(),
        })
    }

    fn hold(&mut self, grant: Grant) {
        self.reservation.add(grant);
        if self.id.is_some() {
            return;
        }

        let downloads = &self.allowance.level.downloads;
        let id = downloads.next_id.fetch_add(1, Ordering::Relaxed);
        let start = Started {
            since: Instant::now(),
            abort: self.allowance.abort.clone(),
        };
        downloads.started.lock().insert(id, start);
        self.id = Some(id);
    }

    fn release(&mut self) {
        self.reservation = Reservation::default();
        if let Some(id) = self.id.take() {
            self.allowance.level.downloads.started.lock().remove(&id);
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.release();
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
