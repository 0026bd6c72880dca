//! Derives the health of this server's API from its recent checks.

use std::time::{Duration, Instant};

/// The timeout of one check.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(1700);
/// How long a holder's API may go without a successful check. This tolerates two checks that time out.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a successful check counts for a standby: until the next one has timed out.
const PASS_LIFETIME: Duration = Duration::from_millis(2100);
/// Longer than [`PASS_LIFETIME`], so that after an outage of all servers the holder recovers before a standby
/// is stable.
const STABLE_AFTER: Duration = Duration::from_millis(2500);

/// The result of a request for `/readyz`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Check {
    pub(crate) started_at: Instant,
    pub(crate) has_passed: bool,
}

/// How well a server is suited to hold the address. The discriminants are the wire values in heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    Unfit = 0,
    /// The server may take a vacant address.
    Passing = 1,
    /// The server may also replace a holder whose API has failed.
    Stable = 2,
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    last_pass: Option<Instant>,
    /// When the current series of successful checks began.
    passing_since: Option<Instant>,
}

impl Health {
    pub(crate) fn record(&mut self, check: Check, now: Instant) {
        if !check.has_passed {
            self.passing_since = None;
            return;
        }

        if self.fitness(now) == Fitness::Unfit {
            self.passing_since = Some(now);
        }
        self.last_pass = Some(now);
    }

    /// Whether a holder's API has failed. This needs no failed check, because the checking task may be stuck.
    pub(crate) fn has_failed(&self, now: Instant) -> bool {
        self.last_pass
            .is_none_or(|passed| now >= passed + FAILURE_TIMEOUT)
    }

    /// The fitness of this server as a standby.
    pub(crate) fn fitness(&self, now: Instant) -> Fitness {
        let Some(since) = self.passing_since else {
            return Fitness::Unfit;
        };
        let Some(last) = self.last_pass else {
            return Fitness::Unfit;
        };

        if now >= last + PASS_LIFETIME {
            Fitness::Unfit
        } else if last >= since + STABLE_AFTER {
            Fitness::Stable
        } else {
            Fitness::Passing
        }
    }
}
