//! Decides when to order a certificate, without I/O. Times are seconds since the epoch.

use serde::{Deserialize, Serialize};

use crate::view::{Certificate, Hosts};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
/// The delays after refused orders. Let's Encrypt allows five failed validations of a host per hour.
const REFUSED_DELAYS: [i64; 7] = [
    MINUTE,
    5 * MINUTE,
    15 * MINUTE,
    HOUR,
    2 * HOUR,
    4 * HOUR,
    8 * HOUR,
];
/// The delays while the CA or the API server is down, which counts against no limit.
const UNAVAILABLE_DELAYS: [i64; 7] = [5, 10, 20, MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE];
/// Let's Encrypt's longest limits last a week.
const RETRY_AFTER_MAX: i64 = 7 * 24 * HOUR;
const REASON_CHARS_MAX: usize = 600;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    Unavailable,
    RateLimited,
    Refused,
    /// The Secret exists, and svcnet does not manage it.
    Foreign,
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Error {
    pub(crate) cause: Cause,
    pub(crate) reason: String,
    /// The CA's `Retry-After`.
    pub(crate) retry_at: Option<i64>,
}

/// The back-off of one Secret. It is stored in the cluster, so that a restart does not reset it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Failure {
    /// The failure does not delay an order for other hosts, or at another CA.
    hosts: Hosts,
    server: String,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
    /// The number of consecutive failed attempts.
    attempts: usize,
    /// How many of these attempts the CA refused.
    refusals: usize,
    at: i64,
    pub(crate) retry_at: i64,
}

impl Error {
    pub(crate) fn new(cause: Cause, reason: impl Into<String>) -> Self {
        Self {
            cause,
            reason: reason.into(),
            retry_at: None,
        }
    }
}

impl Failure {
    pub(crate) fn new(error: &Error, hosts: &Hosts, server: &str, previous: Option<&Self>, now: i64) -> Self {
        let previous = previous.filter(|previous| previous.applies(hosts, server));
        let attempts = previous.map_or(0, |previous| previous.attempts);
        let mut refusals = previous.map_or(0, |previous| previous.refusals);

        let delay = match (error.cause, error.retry_at) {
            (Cause::Foreign, _) => MINUTE,
            (Cause::Refused, _) => nth_or_last(&REFUSED_DELAYS, refusals),
            (Cause::RateLimited, None) => HOUR,
            (Cause::RateLimited | Cause::Unavailable, retry_at) => {
                let requested = retry_at.map_or(0, |at| at.saturating_sub(now).min(RETRY_AFTER_MAX));
                requested.max(nth_or_last(&UNAVAILABLE_DELAYS, attempts))
            }
        };

        if error.cause == Cause::Refused {
            refusals = refusals.saturating_add(1);
        }

        Self {
            hosts: hosts.clone(),
            server: server.to_string(),
            cause: error.cause,
            reason: error.reason.chars().take(REASON_CHARS_MAX).collect(),
            attempts: attempts.saturating_add(1),
            refusals,
            at: now,
            retry_at: now + delay,
        }
    }

    pub(crate) fn applies(&self, hosts: &Hosts, server: &str) -> bool {
        self.hosts == *hosts && self.server == server
    }

    /// Returns the time of the next attempt. A failure in the future means that the clock was set back, and
    /// causes no delay.
    pub(crate) fn next_attempt_at(&self, now: i64) -> i64 {
        if self.at > now { now } else { self.retry_at }
    }
}

fn nth_or_last(delays: &[i64], index: usize) -> i64 {
    delays[index.min(delays.len() - 1)]
}

/// When a Secret needs a new certificate: when a third of the lifetime remains, as Let's Encrypt recommends.
pub(crate) fn renew_at(issued: Option<&Certificate>, hosts: &Hosts, server: &str) -> i64 {
    match issued {
        Some(issued) if issued.hosts.is_superset(hosts) && issued.server == server => {
            issued.not_after - (issued.not_after - issued.not_before) / 3
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(names: &[&str]) -> Hosts {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_certificate_is_renewed_in_time_and_for_new_hosts_or_another_ca() {
        let issued = Certificate {
            hosts: hosts(&["a", "b"]),
            server: "ca".to_string(),
            not_before: 1000,
            not_after: 1090,
        };

        assert_eq!(renew_at(Some(&issued), &hosts(&["a"]), "ca"), 1060);
        assert_eq!(renew_at(Some(&issued), &hosts(&["a", "c"]), "ca"), 0);
        assert_eq!(renew_at(Some(&issued), &hosts(&["a"]), "staging"), 0);
    }

    #[test]
    fn no_hour_has_five_failed_validations_even_between_outages() {
        let mut failure = None;
        let mut now = 0;
        let mut refused = Vec::new();

        for cause in [Cause::Refused, Cause::Unavailable].into_iter().cycle().take(60) {
            if cause == Cause::Refused {
                refused.push(now);
            }

            let next = Failure::new(
                &Error::new(cause, ""),
                &hosts(&["a"]),
                "ca",
                failure.as_ref(),
                now,
            );
            now = next.retry_at;
            failure = Some(next);
        }

        assert!(
            refused.windows(5).all(|five| five[4] - five[0] > HOUR),
            "{refused:?}"
        );
    }

    #[test]
    fn retry_after_is_honoured_within_bounds() {
        for (retry_at, expected) in [
            (None, 100 + HOUR),
            (Some(0), 105),
            (Some(9000), 9000),
            (Some(i64::MAX), 100 + RETRY_AFTER_MAX),
        ] {
            let error = Error {
                retry_at,
                ..Error::new(Cause::RateLimited, "")
            };
            let failure = Failure::new(&error, &hosts(&["a"]), "ca", None, 100);

            assert_eq!(failure.next_attempt_at(100), expected);
            assert_eq!(failure.next_attempt_at(99), 99);
        }
    }
}
