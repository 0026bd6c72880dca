//! A pool of bytes, and an overflow slot that admits one request that does not fit into the pool.
//!
//! The overflow slot has no size limit: the limits on bodies and objects bound the memory of one request. Its
//! holder never waits for more memory of the same kind, so requests that grow cannot deadlock. All clients
//! share the slot, so a request that only has to wait for its own client's requests does not take it.

use std::sync::Arc;
use std::time::Duration;

use svcnet_api::ApiError;
use tokio::time::{Instant, timeout_at};

use super::pool::{Capacity, Pool, Share};
use super::too_many_requests;

/// How long a request waits before it gets 429. That is just below the timeout of a write, 34 s, because
/// clients repeat a write after 429, but not after 504.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The smallest request that may take the overflow slot, unless it already holds a part of the pool.
const OVERFLOW_BYTES_MIN: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Memory {
    pub(super) pool: Pool,
    overflow: Pool,
}

/// The memory that one request holds.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    bytes: usize,
    shares: Vec<Share>,
    overflow: Option<Share>,
}

/// An addition to a [`Reservation`].
#[derive(Debug)]
pub(super) enum Grant {
    Bytes(usize, Share),
    Overflow(Share),
}

impl Memory {
    /// `overflow` is a pool of one slot, which several memories may share.
    pub(super) fn new(capacity: Capacity, overflow: Pool) -> Self {
        Self {
            pool: Pool::new(capacity),
            overflow,
        }
    }

    /// Takes `missing` bytes for a request that holds `reserved` bytes, if that is possible without waiting.
    pub(super) fn try_acquire(&self, client: &Arc<str>, reserved: usize, missing: usize) -> Option<Grant> {
        let share = if reserved > 0 {
            self.pool.try_grow(client, missing)
        } else {
            self.pool.try_acquire(client, missing)
        };
        if let Some(share) = share {
            return Some(Grant::Bytes(missing, share));
        }

        if !self.may_overflow(client, reserved, missing) {
            return None;
        }

        self.overflow.try_acquire(client, 1).map(Grant::Overflow)
    }

    /// Like [`Self::try_acquire`], but waits for capacity.
    pub(super) async fn acquire(
        &self,
        client: &Arc<str>,
        reserved: usize,
        missing: usize,
        deadline: Option<Instant>,
    ) -> Result<Grant, ApiError> {
        let may_overflow = self.may_overflow(client, reserved, missing);
        wait(deadline, async {
            tokio::select! {
                biased;
                share = self.pool.acquire(client, missing) => Grant::Bytes(missing, share),
                share = self.overflow.acquire(client, 1), if may_overflow => Grant::Overflow(share),
            }
        })
        .await
    }

    fn may_overflow(&self, client: &Arc<str>, reserved: usize, missing: usize) -> bool {
        reserved > 0 || (missing >= OVERFLOW_BYTES_MIN && !self.pool.fits_in_turn(client, missing))
    }
}

/// Waits for memory, or fails with 429.
pub(super) async fn wait<T>(
    deadline: Option<Instant>,
    grant: impl Future<Output = T>,
) -> Result<T, ApiError> {
    metrics::counter!("svcnet_apiserver_memory_waits_total").increment(1);
    let deadline = deadline.unwrap_or_else(|| Instant::now() + WAIT_MAX);
    let granted = timeout_at(deadline, grant).await;
    granted.map_err(|_| too_many_requests())
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How much is missing for a total of `bytes`.
    pub(super) fn missing(&self, bytes: usize) -> usize {
        if self.has_overflow_slot() {
            return 0;
        }
        bytes.saturating_sub(self.bytes)
    }

    pub(super) fn has_overflow_slot(&self) -> bool {
        self.overflow.is_some()
    }

    /// Keeps only `bytes`, and exchanges the overflow slot for a share if the pool has room.
    pub(super) fn shrink(&mut self, bytes: usize, pool: &Pool, client: &Arc<str>) {
        if bytes > self.bytes {
            let missing = bytes - self.bytes;
            let Some(share) = pool.try_grow(client, missing) else {
                return;
            };
            self.shares.push(share);
        }

        let mut rest = bytes;
        for share in &mut self.shares {
            share.truncate(rest);
            rest -= share.amount();
        }
        self.bytes = bytes;
        self.overflow = None;
    }

    pub(super) fn add(&mut self, grant: Grant) {
        match grant {
            Grant::Bytes(bytes, share) => {
                self.bytes += bytes;
                self.shares.push(share);
            }
            Grant::Overflow(share) => self.overflow = Some(share),
        }
    }
}
