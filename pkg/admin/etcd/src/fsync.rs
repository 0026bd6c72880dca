//! The latency of the members' disks, from etcd's histogram of the syncs of its write-ahead log.

use std::collections::{BTreeMap, VecDeque};

const BUCKET: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"";
/// The number of samples that the percentile covers.
const WINDOW: usize = 20;
/// This many slow syncs never count, because among few syncs the percentile would be the maximum.
const OUTLIERS: u64 = 2;
const SYNCS_MIN: u64 = 20;

/// The syncs since etcd's start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Histogram {
    /// The buckets are cumulative, so the last one has all syncs.
    buckets: Vec<Bucket>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bucket {
    bound_millis: u64,
    /// The number of syncs that took no longer than the bound.
    count: u64,
}

/// The recent histograms of each member.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    by_member: BTreeMap<u64, VecDeque<Histogram>>,
}

impl Histogram {
    /// Finds the histogram in Prometheus' text format.
    pub(crate) fn parse(metrics: &str) -> Self {
        Self {
            buckets: metrics.lines().filter_map(parse_bucket).collect(),
        }
    }

    fn syncs(&self) -> u64 {
        self.buckets.last().map_or(0, |bucket| bucket.count)
    }

    fn since(&self, earlier: &Self) -> Self {
        let mut buckets = self.buckets.clone();
        for (bucket, before) in buckets.iter_mut().zip(&earlier.buckets) {
            bucket.count = bucket.count.saturating_sub(before.count);
        }
        Self { buckets }
    }

    /// The highest bound that more than 1% of the syncs exceed.
    fn p99_millis(&self) -> Option<u64> {
        let syncs = self.syncs();
        if syncs < SYNCS_MIN {
            return None;
        }

        let tolerated = (syncs / 100).max(OUTLIERS);
        let exceeded = self
            .buckets
            .iter()
            .rfind(|bucket| syncs.saturating_sub(bucket.count) > tolerated);
        Some(exceeded.map_or(0, |bucket| bucket.bound_millis))
    }
}

fn parse_bucket(line: &str) -> Option<Bucket> {
    let (bound, count) = line.strip_prefix(BUCKET)?.split_once("\"} ")?;
    // Large counts have an exponent. The conversion of `+Inf` saturates.
    let seconds: f64 = bound.parse().ok()?;
    let count: f64 = count.parse().ok()?;
    Some(Bucket {
        bound_millis: (seconds * 1000.0).round() as u64,
        count: count as u64,
    })
}

impl Samples {
    /// Adds a sample for each responding member, and forgets all others.
    pub(crate) fn add(&mut self, histograms: Vec<(u64, Histogram)>) {
        let mut previous = std::mem::take(&mut self.by_member);
        for (id, histogram) in histograms {
            let mut samples = previous.remove(&id).unwrap_or_default();
            let has_restarted = samples
                .back()
                .is_some_and(|last| last.syncs() > histogram.syncs());
            if has_restarted || samples.is_empty() {
                samples = VecDeque::from([Histogram::default()]);
            }

            samples.push_back(histogram);
            if samples.len() > WINDOW {
                samples.pop_front();
            }
            self.by_member.insert(id, samples);
        }
    }

    pub(crate) fn p99_millis(&self, id: u64) -> Option<u64> {
        let samples = self.by_member.get(&id)?;
        let oldest = samples.front()?;
        let newest = samples.back()?;
        newest.since(oldest).p99_millis()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(bound_millis: u64, count: u64) -> Bucket {
        Bucket { bound_millis, count }
    }

    /// Fast syncs take up to 1 ms, and slow ones between 128 and 256 ms.
    fn histogram(fast: u64, slow: u64) -> Histogram {
        let all = fast + slow;
        Histogram {
            buckets: vec![
                bucket(1, fast),
                bucket(128, fast),
                bucket(256, all),
                bucket(u64::MAX, all),
            ],
        }
    }

    #[test]
    fn buckets_parse() {
        let metrics = "# TYPE etcd_disk_wal_fsync_duration_seconds histogram\n\
            etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 5\n\
            etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 1.234567e+06\n\
            etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1.234568e+06\n\
            etcd_disk_wal_fsync_duration_seconds_count 1.234568e+06\n";

        assert_eq!(
            Histogram::parse(metrics).buckets,
            [bucket(1, 5), bucket(8192, 1_234_567), bucket(u64::MAX, 1_234_568)]
        );
        assert_eq!(Histogram::parse("404 page not found").p99_millis(), None);
    }

    #[test]
    fn a_few_slow_syncs_are_no_slow_disk() {
        assert_eq!(histogram(0, 19).p99_millis(), None);
        assert_eq!(histogram(30, 2).p99_millis(), Some(0));
        assert_eq!(histogram(30, 3).p99_millis(), Some(128));
        assert_eq!(histogram(990, 10).p99_millis(), Some(0));
        assert_eq!(histogram(989, 11).p99_millis(), Some(128));
    }

    #[test]
    fn old_slow_syncs_leave_the_window() {
        let mut samples = Samples::default();
        samples.add(vec![(1, histogram(100, 100))]);
        assert_eq!(samples.p99_millis(1), Some(128));

        for round in 2..=WINDOW as u64 {
            samples.add(vec![(1, histogram(100 * round, 100))]);
        }
        assert_eq!(samples.p99_millis(1), Some(0));
    }

    #[test]
    fn a_restart_starts_a_new_window() {
        let mut samples = Samples::default();
        samples.add(vec![(1, histogram(1000, 0)), (2, histogram(1000, 0))]);
        samples.add(vec![(1, histogram(0, 30))]);

        assert_eq!(samples.p99_millis(1), Some(128));
        assert_eq!(samples.p99_millis(2), None);
    }
}
