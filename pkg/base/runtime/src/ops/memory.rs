//! Returns free memory to the kernel.
//!
//! After startup or a large list, the C library keeps the memory that was needed for it. So the process
//! checks its size regularly, and returns free memory when the size has grown and become stable.

use std::time::Duration;

use svcnet_netlink::memory;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum growth before memory is returned: this much, and at least a quarter.
const GROWTH_KIB: u64 = 16 << 10;

/// Periodically returns free memory to the kernel, until shutdown.
pub async fn give_back(shutdown: CancellationToken) {
    let mut memory_use = MemoryUse::default();
    let mut checks = crate::ticks::every(CHECK_INTERVAL);
    checks.tick().await;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = checks.tick() => {}
        }
        if !memory::held_kib().is_some_and(|held| memory_use.should_trim(held)) {
            continue;
        }
        let given = crate::task::spawn_blocking(|| {
            memory::trim_heap();
            memory::drop_code_pages();
        });
        if given.await.is_ok() {
            memory_use.settle(memory::held_kib());
        }
    }
}

/// The sizes of the process in KiB.
#[derive(Debug, Default)]
struct MemoryUse {
    /// The smallest size since memory was last returned.
    settled: Option<u64>,
    /// The size at the last check.
    last: Option<u64>,
}

impl MemoryUse {
    /// Whether the process has grown and its size is now stable.
    fn should_trim(&mut self, held: u64) -> bool {
        let is_stable = self
            .last
            .replace(held)
            .is_some_and(|last| held <= last + last / 50);
        self.settled = self.settled.map(|settled| settled.min(held));
        is_stable
            && self
                .settled
                .is_none_or(|settled| held > settled + GROWTH_KIB.max(settled / 4))
    }

    fn settle(&mut self, held: Option<u64>) {
        self.settled = held;
        self.last = held;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_over_when_the_size_is_stable() {
        let mut memory_use = MemoryUse::default();
        let over = [1000, 5000, 9000, 9050].map(|held| memory_use.should_trim(held));
        assert_eq!(over, [false, false, false, true]);
        memory_use.settle(Some(4000));
        assert!(!memory_use.should_trim(4000), "once");
        assert!(!memory_use.should_trim(4100), "little more is no growth");
    }

    #[test]
    fn growth_counts_from_the_smallest_size() {
        let mut memory_use = MemoryUse::default();
        memory_use.settle(Some(100_000));
        let over = [110_000, 120_000, 120_000].map(|held| memory_use.should_trim(held));
        assert_eq!(over, [false; 3], "not a quarter");
        let over = [180_000, 250_000, 251_000].map(|held| memory_use.should_trim(held));
        assert_eq!(over, [false, false, true]);
        memory_use.settle(Some(240_000));
        assert!(!memory_use.should_trim(240_000), "it is all used");
        let over = [50_000, 70_000, 70_000].map(|held| memory_use.should_trim(held));
        assert_eq!(over, [false, false, true], "since it shrank");
    }
}
