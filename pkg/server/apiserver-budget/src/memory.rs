//! A pool of bytes, and one overdraft for a request that does not fit into it.
//!
//! The overdraft has no size: what one request can need is bounded by the limits of bodies and objects. Its
//! holder never waits for more memory of the same kind, so requests that grow cannot deadlock.

use std::sync::Arc;
use std::time::Duration;

use svcnet_api::ApiError;

use super::pool::{Capacity, Pool, Share};
use super::too_many_requests;

/// How long a request waits before it gets 429 (kube-apiserver: a quarter of the request timeout).
const WAIT_MAX: Duration = Duration::from_secs(15);
/// Smaller requests wait for the pool, unless they already hold a part of it.
const OVERDRAFT_BYTES_MIN: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Memory {
    pub(super) pool: Pool,
    overdraft: Pool,
}

/// The memory that one request holds.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    bytes: usize,
    shares: Vec<Share>,
    overdraft: Option<Share>,
}

/// An addition to a [`Reservation`].
#[derive(Debug)]
pub(super) enum Grant {
    Bytes(usize, Share),
    Overdraft(Share),
}

impl Memory {
    /// `overdraft` is a pool of one slot, which several memories may share.
    pub(super) fn new(bytes: usize, overdraft: Pool) -> Self {
        Self {
            pool: Pool::new(Capacity::Bytes(bytes)),
            overdraft,
        }
    }

    /// Takes `missing` bytes for a request that holds `held` bytes, if there is room now.
    pub(super) fn try_take(&self, client: &Arc<str>, held: usize, missing: usize) -> Option<Grant> {
        if let Some(share) = self.pool.try_take(client, missing) {
            return Some(Grant::Bytes(missing, share));
        }

        if !may_overdraw(held, missing) {
            return None;
        }

        self.overdraft.try_take(client, 1).map(Grant::Overdraft)
    }

    /// Like [`Self::try_take`], but waits for room.
    pub(super) async fn take(
        &self,
        client: &Arc<str>,
        held: usize,
        missing: usize,
    ) -> Result<Grant, ApiError> {
        metrics::counter!("svcnet_apiserver_memory_waits_total").increment(1);
        tokio::select! {
            biased;
            share = self.pool.take(client, missing) => Ok(Grant::Bytes(missing, share)),
            share = self.overdraft.take(client, 1), if may_overdraw(held, missing) => Ok(Grant::Overdraft(share)),
            () = tokio::time::sleep(WAIT_MAX) => Err(too_many_requests()),
        }
    }
}

fn may_overdraw(held: usize, missing: usize) -> bool {
    held > 0 || missing >= OVERDRAFT_BYTES_MIN
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How much is missing for a total of `bytes`.
    pub(super) fn missing(&self, bytes: usize) -> usize {
        if self.is_overdraft() {
            return 0;
        }
        bytes.saturating_sub(self.bytes)
    }

    pub(super) fn is_overdraft(&self) -> bool {
        self.overdraft.is_some()
    }

    pub(super) fn add(&mut self, grant: Grant) {
        match grant {
            Grant::Bytes(bytes, share) => {
                self.bytes += bytes;
                self.shares.push(share);
            }
            Grant::Overdraft(share) => self.overdraft = Some(share),
        }
    }
}
