//! A pool of bytes, and an overflow slot that admits one request that does not fit into the pool.
//!
//! The overflow slot has no size limit: the limits on bodies and objects bound the memory of one request. Its
//! holder never waits for more memory of the same kind, so requests that grow cannot deadlock.

use std::sync::Arc;
use std::time::Duration;

use svcnet_api::ApiError;

use super::pool::{Capacity, Pool, Share};
use super::too_many_requests;

/// How long a request waits before it gets 429 (kube-apiserver: a quarter of the request timeout).
const WAIT_MAX: Duration = Duration::from_secs(15);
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
    pub(super) fn new(bytes: usize, overflow: Pool) -> Self {
        Self {
            pool: Pool::new(Capacity::Bytes(bytes)),
            overflow,
        }
    }

    /// Takes `missing` bytes for a request that holds `reserved` bytes, if that is possible without waiting.
    pub(super) fn try_acquire(&self, client: &Arc<str>, reserved: usize, missing: usize) -> Option<Grant> {
        if let Some(share) = self.pool.try_acquire(client, missing) {
            return Some(Grant::Bytes(missing, share));
        }

        if !may_overflow(reserved, missing) {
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
    ) -> Result<Grant, ApiError> {
        metrics::counter!("svcnet_apiserver_memory_waits_total").increment(1);
        tokio::select! {
            biased;
            share = self.pool.acquire(client, missing) => Ok(Grant::Bytes(missing, share)),
            share = self.overflow.acquire(client, 1), if may_overflow(reserved, missing) => {
                Ok(Grant::Overflow(share))
            }
            () = tokio::time::sleep(WAIT_MAX) => Err(too_many_requests()),
        }
    }
}

fn may_overflow(reserved: usize, missing: usize) -> bool {
    reserved > 0 || missing >= OVERFLOW_BYTES_MIN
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
