//! Records failed probes. A failure counts after several attempts, a success immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::probes::ProbeError;
use crate::target::ProbeTarget;

/// Minimum number of consecutive failures before a probe counts as failed.
const TRIES: u32 = 3;
/// Minimum duration of those failures, because a role that is still starting may refuse several connections.
const PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Failures {
    failing: BTreeMap<ProbeTarget, FailureStreak>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailureStreak {
    /// The first failure after the last success.
    pub(crate) since: Instant,
    tries: u32,
    /// The error of the last attempt.
    pub(crate) how: String,
}

impl FailureStreak {
    fn counts(&self, now: Instant) -> bool {
        self.tries >= TRIES && now.duration_since(self.since) >= PERIOD
    }
}

impl Failures {
    pub(crate) fn record(&mut self, target: ProbeTarget, outcome: Result<(), ProbeError>, now: Instant) {
        match outcome {
            Ok(()) => {
                self.failing.remove(&target);
            }
            Err(error) => {
                let failing = self.failing.entry(target).or_insert_with(|| FailureStreak {
                    since: now,
                    tries: 0,
                    how: String::new(),
                });
                failing.tries += 1;
                failing.how = error.to_string();
            }
        }
    }

    /// Removes targets that are no longer probed.
    pub(crate) fn retain(&mut self, probed: impl Fn(&ProbeTarget) -> bool) {
        self.failing.retain(|target, _| probed(target));
    }

    /// All targets whose last probe failed.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &ProbeTarget> {
        self.failing.keys()
    }

    /// All failures that count.
    pub(crate) fn failed(&self, now: Instant) -> impl Iterator<Item = (&ProbeTarget, &FailureStreak)> {
        self.failing
            .iter()
            .filter(move |(_, failing)| failing.counts(now))
    }

    /// Whether some failures do not count yet.
    pub(crate) fn is_undecided(&self, now: Instant) -> bool {
        self.failing.values().any(|failing| !failing.counts(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_after_several_attempts_and_a_success_at_once() {
        let (mut failures, start) = (Failures::default(), Instant::now());
        let dns = || ProbeTarget::Dns {
            server: [10, 96, 0, 10].into(),
        };
        let failed = || Err(ProbeError::Timeout);
        for seconds in 0..2 {
            let now = start + Duration::from_secs(seconds);
            failures.record(dns(), failed(), now);
            assert_eq!(failures.failed(now).count(), 0);
            assert!(failures.is_undecided(now));
        }
        let now = start + Duration::from_secs(2);
        failures.record(dns(), failed(), now);
        assert_eq!(failures.failed(now).count(), 1);
        assert!(!failures.is_undecided(now));
        failures.record(dns(), Ok(()), now);
        assert_eq!(failures.targets().count(), 0);
    }

    #[test]
    fn quick_refusals_in_a_row_do_not_count_yet() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        let service = ProbeTarget::Service {
            address: "10.96.0.1:443".parse().unwrap(),
        };
        for _ in 0..10 {
            failures.record(service.clone(), Err(ProbeError::Refused), now);
        }
        assert_eq!(failures.failed(now).count(), 0);
    }
}
