//! Returns free memory to the kernel.
//!
//! After startup or a large list, the C library keeps the memory that was needed for it. So the process
//! checks its size regularly, and returns free memory when the size has grown and become stable.
//!
//! Deleting objects frees memory without changing that size. So a process that is larger than after its start
//! also queries the allocator for the memory in use, and returns free memory when that amount has fallen.

use std::time::Duration;

use svcnet_netlink::memory;
pub use svcnet_netlink::memory::configure_allocator;
use tokio_util::sync::CancellationToken;

pub use crate::compat::memory::*;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum growth before memory is returned: this much, and at least a quarter.
const GROWTH_KIB: u64 = 16 << 10;
/// The number of checks between two inspections of the heap, which block allocations for a moment.
const CHECKS_PER_INSPECTION: u32 = 3;
/// The heap is not inspected while the process is within this much of its smallest size.
const SLACK_KIB: u64 = 1 << 10;
/// The minimum of freed memory that is worth returning: this much, and at least 1/128 of the allocated
/// memory. It is small because a few scattered blocks keep many pages resident.
const FREED_KIB: u64 = 128;
/// The number of further inspections (two minutes) that trim the heap after memory was freed. Short-lived
/// blocks, such as the history of Leases, keep sparse pages resident until they are replaced by blocks in
/// fuller pages.
const FOLLOW_UP_TRIMS: u32 = 20;

/// Periodically returns free memory to the kernel, until shutdown.
pub async fn trim_periodically(shutdown: CancellationToken) {
    let mut memory_use = MemoryUse::default();
    let mut heap = Heap::default();
    let mut checks = crate::ticks::every(CHECK_INTERVAL);
    checks.tick().await;

    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = checks.tick() => {}
        }
        let Some(rss) = memory::rss_anon_kib() else {
            continue;
        };

        if memory_use.should_trim(rss) {
            let trimmed = crate::task::spawn_blocking(memory::trim_heap);
            if trimmed.await.is_ok() {
                memory_use.reset_baseline(memory::rss_anon_kib());
                heap.record_initial(memory::rss_anon_kib());
            }
        } else if heap.should_inspect(rss) {
            let inspected = crate::task::spawn_blocking(move || heap.inspect(rss));
            heap = inspected.await.unwrap_or(heap);
        }
    }
}

/// Decides when to trim the heap after memory was freed. Sizes are in KiB.
#[derive(Debug, Clone, Copy, Default)]
struct Heap {
    /// The size of the process after its start. `None` until then.
    initial: Option<u64>,
    /// The checks since the last inspection.
    checks: u32,
    /// The size of the process after an inspection last returned memory.
    trimmed: u64,
    /// The most memory that was allocated at an inspection since then.
    allocated_max: u64,
    /// How many of the [`FOLLOW_UP_TRIMS`] remain.
    follow_ups: u32,
}

impl Heap {
    fn record_initial(&mut self, rss: Option<u64>) {
        self.initial = self.initial.or(rss);
    }

    fn should_inspect(&mut self, rss: u64) -> bool {
        self.checks = (self.checks + 1) % CHECKS_PER_INSPECTION;
        self.checks == 0 && self.initial.is_some_and(|initial| rss > initial + SLACK_KIB)
    }

    /// Returns free memory to the kernel if there is enough of it. Blocks.
    fn inspect(mut self, rss: u64) -> Self {
        if let Some(allocated) = memory::allocated_kib()
            && self.should_trim(rss, allocated)
        {
            memory::trim_heap();
            self.trimmed = memory::rss_anon_kib().unwrap_or(rss);
            self.allocated_max = allocated;
        }
        self
    }

    fn should_trim(&mut self, rss: u64, allocated: u64) -> bool {
        if self.has_free_memory(rss, allocated) {
            self.follow_ups = FOLLOW_UP_TRIMS;
            return true;
        }

        let is_follow_up = self.follow_ups > 0;
        self.follow_ups = self.follow_ups.saturating_sub(1);
        is_follow_up
    }

    /// Whether memory was freed since the last trim: the allocations have fallen, or the process has grown,
    /// which includes what was allocated and freed between two inspections.
    fn has_free_memory(&mut self, rss: u64, allocated: u64) -> bool {
        self.allocated_max = self.allocated_max.max(allocated);
        let has_fallen = self.allocated_max - allocated > FREED_KIB.max(allocated / 128);
        let has_grown = rss > self.trimmed + SLACK_KIB.max(self.trimmed / 64);
        has_fallen || has_grown
    }
}

/// Decides when to trim the heap after the process has grown. Sizes are in KiB.
#[derive(Debug, Default)]
struct MemoryUse {
    /// The smallest size since memory was last returned.
    baseline: Option<u64>,
    /// The size at the last check.
    last: Option<u64>,
}

impl MemoryUse {
    /// Whether the process has grown and its size is now stable.
    fn should_trim(&mut self, rss: u64) -> bool {
        let is_stable = self.last.is_some_and(|last| rss <= last + last / 50);
        self.last = Some(rss);

        self.baseline = self.baseline.map(|baseline| baseline.min(rss));
        let has_grown = self
            .baseline
            .is_none_or(|baseline| rss > baseline + GROWTH_KIB.max(baseline / 4));

        is_stable && has_grown
    }

    fn reset_baseline(&mut self, rss: Option<u64>) {
        self.baseline = rss;
        self.last = rss;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 30 checks inspect the heap.
    fn count_inspections(heap: &mut Heap, rss: u64) -> usize {
        let mut count = 0;
        for _ in 0..30 {
            if heap.should_inspect(rss) {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn a_start_is_over_when_the_size_is_stable() {
        let mut memory_use = MemoryUse::default();
        let decisions = [1000, 5000, 9000, 9050].map(|rss| memory_use.should_trim(rss));
        assert_eq!(decisions, [false, false, false, true]);

        memory_use.reset_baseline(Some(4000));
        assert!(!memory_use.should_trim(4000), "once");
        assert!(!memory_use.should_trim(4100), "little more is no growth");
    }

    #[test]
    fn only_a_process_that_has_grown_is_inspected() {
        let mut heap = Heap::default();

        assert_eq!(count_inspections(&mut heap, 50_000), 0, "still starting");

        heap.record_initial(Some(10_000));
        heap.record_initial(Some(90_000));
        assert_eq!(count_inspections(&mut heap, 11_000), 0);
        assert_eq!(count_inspections(&mut heap, 50_000), 10);
    }

    #[test]
    fn freed_memory_is_noticed_although_the_size_stays() {
        let mut heap = Heap {
            trimmed: 100_000,
            allocated_max: 90_000,
            ..Heap::default()
        };
        assert!(!heap.has_free_memory(100_000, 89_500));
        assert!(!heap.has_free_memory(101_000, 95_000));
        assert!(heap.has_free_memory(101_000, 90_000), "below the peak");

        heap.allocated_max = 90_000;
        assert!(heap.has_free_memory(110_000, 90_000), "a short peak");
    }

    #[test]
    fn trimming_continues_for_a_while_after_memory_was_freed() {
        let mut heap = Heap {
            trimmed: 100_000,
            allocated_max: 90_000,
            ..Heap::default()
        };
        assert!(!heap.should_trim(100_000, 90_000));
        assert!(heap.should_trim(100_000, 50_000));

        heap.allocated_max = 50_000;
        let mut trims = 0;
        for _ in 0..100 {
            if heap.should_trim(100_000, 50_000) {
                trims += 1;
            }
        }
        assert_eq!(trims, FOLLOW_UP_TRIMS);
    }

    #[test]
    fn growth_counts_from_the_smallest_size() {
        let mut memory_use = MemoryUse::default();
        memory_use.reset_baseline(Some(100_000));
        let decisions = [110_000, 120_000, 120_000].map(|rss| memory_use.should_trim(rss));
        assert_eq!(decisions, [false; 3], "not a quarter");

        let decisions = [180_000, 250_000, 251_000].map(|rss| memory_use.should_trim(rss));
        assert_eq!(decisions, [false, false, true]);

        memory_use.reset_baseline(Some(240_000));
        assert!(!memory_use.should_trim(240_000), "it is all used");

        let decisions = [50_000, 70_000, 70_000].map(|rss| memory_use.should_trim(rss));
        assert_eq!(decisions, [false, false, true], "since it shrank");
    }
}
