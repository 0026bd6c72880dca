//! The sizes of the pools, from the memory that the process may use.

use super::pool::Capacity;
use super::{ClientClass, Limits, REQUEST_BYTES};

/// The size of each pool on the smallest server. One client may send two bodies of the maximum size at a
/// time.
const BASE_BYTES: usize = 24 << 20;
/// The memory of the smallest server. It also covers the process itself and the overflow slots.
pub(super) const MEMORY_BYTES_MIN: u64 = 256 << 20;
/// Memory beyond this is left to the host's other processes.
const MEMORY_BYTES_MAX: u64 = 8 << 30;
/// With this, a client can queue more bodies than it may have requests by default.
const UPLOAD_QUEUE_EXTRA_MAX: usize = 48 << 20;
/// One client can get the base of a pool divided by this number.
const CLIENT_SHARE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) struct Sizes {
    pub(super) uploads: Capacity,
    pub(super) upload_queue: Capacity,
    pub(super) watches: Capacity,
    pub(super) downloads: Capacity,
    pub(super) jobs: Capacity,
}

impl Sizes {
    /// The pools of both classes get about two thirds of the memory beyond [`MEMORY_BYTES_MIN`].
    pub(super) fn new(class: ClientClass, limits: Limits, memory_bytes: u64) -> Self {
        let spare = memory_bytes.clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX) - MEMORY_BYTES_MIN;
        let spare = usize::try_from(spare).unwrap_or(usize::MAX);
        let (spare, watches) = match class {
            // Nodes and controllers limit their own concurrency, but their watches grow with the cluster.
            ClientClass::System => (spare / 4, usize::MAX),
            ClientClass::Ordinary => (spare, base_for_requests(limits.watches_max)),
        };

        // A write reserves its size once as an upload, once as a download, and four times as a job. Downloads
        // also have room for lists.
        Self {
            uploads: Capacity::Bytes {
                base: base_for_requests(limits.requests_max),
                extra: spare / 12,
            },
            upload_queue: Capacity::Bytes {
                base: BASE_BYTES,
                extra: UPLOAD_QUEUE_EXTRA_MAX.min(spare / 16),
            },
            watches: Capacity::bytes(watches),
            downloads: Capacity::Bytes {
                base: BASE_BYTES,
                extra: spare / 8,
            },
            jobs: Capacity::Bytes {
                base: BASE_BYTES,
                extra: spare / 3,
            },
        }
    }
}

/// The base of a pool in which one client has room for this many requests with ordinary headers.
fn base_for_requests(count: usize) -> usize {
    BASE_BYTES.max(count.saturating_mul(2 * REQUEST_BYTES * CLIENT_SHARE_DIVISOR))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Pool;

    #[test]
    fn the_shares_of_a_client_are_those_in_the_manual() {
        for (memory_mib, expected_mib) in [
            (0, [6, 6, 6]),
            (256, [6, 6, 6]),
            (512, [14, 46, 20]),
            (1024, [36, 132, 52]),
            (8192, [334, 1326, 500]),
            (1 << 20, [334, 1326, 500]),
        ] {
            let sizes = Sizes::new(ClientClass::Ordinary, Limits::default(), memory_mib << 20);
            let pools = [sizes.uploads, sizes.jobs, sizes.downloads].map(Pool::new);
            assert_eq!(pools.map(|pool| pool.amount_max() >> 20), expected_mib);
        }
    }
}
