//! When one Secret is renewed, and when its failed order is retried. Times are seconds since the epoch.

use serde::{Deserialize, Serialize};

use crate::certificate::Certificate;
use crate::clock::{DAY, HOUR, MINUTE};
use crate::domains::{Hosts, is_below_wildcard};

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
/// The delays while the CA, the API server or the DNS provider is down, which counts against no limit.
const UNAVAILABLE_DELAYS: [i64; 7] = [5, 10, 20, MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE];
/// Let's Encrypt's longest limits last a week.
const RETRY_AFTER_MAX: i64 = 7 * DAY;
/// Cloudflare counts requests over five minutes.
pub(crate) const DNS_RATE_LIMIT_DELAY: i64 = 5 * MINUTE;
const REASON_CHARS_MAX: usize = 600;

/// The kind of a failure, which decides the back-off and the remedy. The names are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// The CA is down.
    Unavailable,
    /// The CA limits the rate, possibly of the whole account.
    RateLimited,
    /// An HTTP-01 validation failed.
    Refused,
    /// The Secret exists, and svcnet does not manage it.
    Foreign,
    /// The CA limits the rate of the hosts that it names.
    HostRateLimited,
    /// A CAA record excludes the CA.
    Caa,
    /// The CA does not issue certificates for a host.
    RejectedHost,
    /// The CA refuses to create or update the account.
    Account,
    /// The external account binding is missing or invalid.
    ExternalAccount,
    /// The API server refuses a write.
    Storage,
    ApiUnavailable,
    /// The process exited during the order.
    Interrupted,
    /// The limit of duplicate certificates for this set of hosts is reached.
    Duplicates,
    /// The namespace has used its share of the account's orders.
    TooManyOrders,
    /// The Secret of the DNS provider is missing or invalid.
    DnsSettings,
    DnsUnavailable,
    DnsRateLimited,
    /// The DNS provider rejects the credentials or the record.
    DnsRefused,
    /// The name servers cannot be queried, or do not serve the record.
    DnsPropagation,
    /// A DNS-01 validation failed.
    DnsValidation,
    /// The CA reused a DNS-01 validation for a host that requires HTTP-01.
    ReusedAuthorization,
    /// The CA did not issue a usable certificate for another reason, or a later release stored the failure.
    #[serde(other)]
    Other,
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Error {
    pub(crate) cause: Cause,
    pub(crate) reason: String,
    /// The `Retry-After` of the CA or the DNS provider.
    pub(crate) retry_at: Option<i64>,
}

/// What an order depends on. A failure does not delay an order with other inputs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Inputs {
    pub(crate) hosts: Hosts,
    pub(crate) server: String,
    /// The version of the DNS provider's Secret. It is empty if the order does not use DNS-01.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) dns_version: String,
}

/// The back-off of one Secret. It is stored in the cluster, so that a restart does not reset it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Failure {
    #[serde(flatten)]
    pub(crate) inputs: Inputs,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
    /// The number of consecutive failed attempts.
    pub(crate) attempts: usize,
    /// How many of these attempts were refused.
    refusals: usize,
    at: i64,
    retry_at: i64,
}

impl Error {
    pub(crate) fn new(cause: Cause, reason: impl Into<String>) -> Self {
        Self {
            cause,
            reason: reason.into().chars().take(REASON_CHARS_MAX).collect(),
            retry_at: None,
        }
    }

    pub(crate) fn with_retry_at(self, retry_at: Option<i64>) -> Self {
        Self { retry_at, ..self }
    }
}

impl Failure {
    pub(crate) fn new(error: &Error, inputs: &Inputs, previous: Option<&Self>, now: i64) -> Self {
        let previous = previous.filter(|previous| previous.inputs == *inputs);
        let attempts = previous.map_or(0, |previous| previous.attempts);
        let mut refusals = previous.map_or(0, |previous| previous.refusals);

        let delay = match (error.cause, error.retry_at) {
            (Cause::Foreign, _) => MINUTE,
            (Cause::RateLimited | Cause::HostRateLimited, None) => HOUR,
            (Cause::DnsRateLimited, None) => DNS_RATE_LIMIT_DELAY,
            (
                Cause::RateLimited
                | Cause::HostRateLimited
                | Cause::DnsRateLimited
                | Cause::Unavailable
                | Cause::ApiUnavailable
                | Cause::DnsUnavailable
                | Cause::Account
                | Cause::ExternalAccount
                | Cause::ReusedAuthorization,
                retry_at,
            ) => {
                let requested = retry_at.map_or(0, |at| at.saturating_sub(now).min(RETRY_AFTER_MAX));
                requested.max(nth_or_last(&UNAVAILABLE_DELAYS, attempts))
            }
            _ => {
                let delay = nth_or_last(&REFUSED_DELAYS, refusals);
                refusals = refusals.saturating_add(1);
                delay
            }
        };

        Self {
            inputs: inputs.clone(),
            cause: error.cause,
            reason: error.reason.clone(),
            attempts: attempts.saturating_add(1),
            refusals,
            at: now,
            retry_at: now + delay,
        }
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

/// When a Secret's certificate is renewed: when a third of the lifetime remains, as Let's Encrypt recommends.
/// Returns `None` if the Secret has no certificate for these hosts from this CA.
pub(crate) fn renew_at(issued: Option<&Certificate>, inputs: &Inputs) -> Option<i64> {
    let issued = issued?;
    let has_hosts = inputs
        .hosts
        .iter()
        .all(|host| issued.hosts.contains(host) || is_below_wildcard(host, &issued.hosts));
    if !has_hosts || issued.server != inputs.server {
        return None;
    }
    Some(issued.not_after - issued.lifetime() / 3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domains::hosts;

    fn inputs(names: &[&str], server: &str) -> Inputs {
        Inputs {
            hosts: hosts(names),
            server: server.to_string(),
            dns_version: String::new(),
        }
    }

    #[test]
    fn a_failure_of_an_earlier_release_is_read() {
        let stored = r#"{"hosts": ["a"], "server": "ca", "cause": "Refused", "reason": "",
            "attempts": 1, "refusals": 1, "at": 0, "retryAt": 60}"#;

        let error = Error::new(Cause::Refused, "");
        let expected = Failure::new(&error, &inputs(&["a"], "ca"), None, 0);
        assert_eq!(serde_json::from_str::<Failure>(stored).unwrap(), expected);
    }

    #[test]
    fn a_certificate_is_renewed_in_time_and_for_new_hosts_or_another_ca() {
        let issued = Certificate {
            hosts: hosts(&["a", "b"]),
            server: "ca".to_string(),
            not_before: 1000,
            not_after: 1090,
            id: None,
        };

        assert_eq!(renew_at(Some(&issued), &inputs(&["a"], "ca")), Some(1060));
        assert_eq!(renew_at(Some(&issued), &inputs(&["a", "c"], "ca")), None);
        assert_eq!(renew_at(Some(&issued), &inputs(&["a"], "staging")), None);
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
                &inputs(&["a"], "ca"),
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
            let failure = Failure::new(&error, &inputs(&["a"], "ca"), None, 100);

            assert_eq!(failure.next_attempt_at(100), expected);
            assert_eq!(failure.next_attempt_at(99), 99);
        }
    }
}
