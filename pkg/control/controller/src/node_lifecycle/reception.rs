//! Detects whether packets from other hosts reach this one. If none do, this host is partitioned, and the
//! other nodes may be healthy.

use std::time::Duration;

use tokio::time::Instant;

/// A host that has received no packet for this long counts as partitioned.
const SILENCE_MIN: Duration = Duration::from_secs(3);
/// Links that carry traffic of this host's own processes and pods, or packets from a tunnel over another
/// link.
const LOCAL_LINK_PREFIXES: [&str; 2] = ["svcnet", "veth"];

#[derive(Debug)]
pub(super) struct PartitionDetector {
    /// Returns the number of packets received so far, if known.
    read_counter: fn() -> Option<u64>,
    /// The last count, and since when it has not changed.
    last: Option<(u64, Instant)>,
}

impl Default for PartitionDetector {
    fn default() -> Self {
        Self::new(|| None)
    }
}

impl PartitionDetector {
    pub(super) fn new(read_counter: fn() -> Option<u64>) -> Self {
        Self {
            read_counter,
            last: None,
        }
    }

    pub(super) fn of_this_host() -> Self {
        Self::new(|| {
            let table = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
            received_packets(&table)
        })
    }

    pub(super) fn is_partitioned(&mut self, now: Instant) -> bool {
        let Some(count) = (self.read_counter)() else {
            self.last = None;
            return false;
        };

        let since = match self.last {
            Some((before, since)) if before == count => since,
            _ => now,
        };
        self.last = Some((count, since));
        now >= since + SILENCE_MIN
    }
}

/// Sums the received packets in `/proc/net/dev`, the second number of each link (proc_pid_net(5)).
fn received_packets(table: &str) -> Option<u64> {
    let mut total: Option<u64> = None;
    for (name, numbers) in table.lines().filter_map(|line| line.trim_start().split_once(':')) {
        if name == "lo" || LOCAL_LINK_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }

        let count: u64 = numbers.split_whitespace().nth(1)?.parse().ok()?;
        total = Some(total.unwrap_or_default().wrapping_add(count));
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_other_hosts_count() {
        let local = concat!(
            "Inter-|   Receive\n",
            " face |bytes    packets errs\n",
            "    lo: 900 9 0\n",
            "svcnet0: 800 8 0\n",
            "veth12: 700 7 0\n",
        );

        assert_eq!(received_packets(local), None);
        assert_eq!(
            received_packets(&format!("{local}  eth0: 500 5 0\n wlan0:300 3 0\n")),
            Some(8)
        );
    }
}
