//! Records failed probes. A failure is confirmed after several attempts; a success clears it immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::probes::ProbeError;
use crate::target::ProbeTarget;

/// Minimum number of consecutive failures before a probe counts as failed.
const ATTEMPTS_MIN: u32 = 3;
/// Minimum duration of those failures, because a role that is still starting may refuse several connections.
const DURATION_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Failures {
    streaks: BTreeMap<ProbeTarget, FailureStreak>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailureStreak {
    /// The first failure after the last success.
    pub(crate) since: Instant,
    attempts: u32,
    /// The error of the last attempt.
    pub(crate) last_error: String,
}

impl FailureStreak {
    fn is_confirmed(&self, now: Instant) -> bool {
        self.attempts >= ATTEMPTS_MIN && now.duration_since(self.since) >= DURATION_MIN
    }
}

impl Failures {
    pub(crate) fn record(&mut self, target: ProbeTarget, outcome: Result<(), ProbeError>, now: Instant) {
        match outcome {
            Ok(()) => {
                self.streaks.remove(&target);
            }
            Err(error) => {
                let streak = self.streaks.entry(target).or_insert_with(|| FailureStreak {
                    since: now,
                    attempts: 0,
                    last_error: String::new(),
                });
                streak.attempts += 1;
                streak.last_error = error.to_string();
            }
        }
    }

    /// Removes targets that are no longer probed.
    pub(crate) fn retain(&mut self, probed: impl Fn(&ProbeTarget) -> bool) {
        self.streaks.retain(|target, _| probed(target));
    }

    /// All targets whose last probe failed.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &ProbeTarget> {
        self.streaks.keys()
    }

    /// All confirmed failures.
    pub(crate) fn confirmed(&self, now: Instant) -> impl Iterator<Item = (&ProbeTarget, &FailureStreak)> {
        self.streaks
            .iter()
            .filter(move |(_, streak)| streak.is_confirmed(now))
    }

    /// Whether some failures are not confirmed yet.
    pub(crate) fn has_unconfirmed(&self, now: Instant) -> bool {
        self.streaks.values().any(|streak| !streak.is_confirmed(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dns() -> ProbeTarget {
        ProbeTarget::Dns {
            server: [10, 96, 0, 10].into(),
        }
    }

    #[test]
    fn a_failure_counts_after_several_attempts_and_a_success_at_once() {
        let mut failures = Failures::default();
        let start = Instant::now();

        for seconds in 0..2 {
            let now = start + Duration::from_secs(seconds);
            failures.record(dns(), Err(ProbeError::Timeout), now);
            assert_eq!(failures.confirmed(now).count(), 0);
            assert!(failures.has_unconfirmed(now));
        }

        let now = start + Duration::from_secs(2);
        failures.record(dns(), Err(ProbeError::Timeout), now);
        assert_eq!(failures.confirmed(now).count(), 1);
        assert!(!failures.has_unconfirmed(now));

        failures.record(dns(), Ok(()), now);
        assert_eq!(failures.targets().count(), 0);
    }

    #[test]
    fn quick_refusals_in_a_row_do_not_count_yet() {
        let mut failures = Failures::default();
        let now = Instant::now();
        let service = ProbeTarget::Service {
            address: "10.96.0.1:443".parse().unwrap(),
        };

        for _ in 0..10 {
            failures.record(service.clone(), Err(ProbeError::Refused), now);
        }
        assert_eq!(failures.confirmed(now).count(), 0);
    }
}
