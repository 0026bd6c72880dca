//! The use of one CA's rate limits. They apply to hosts and to the account, so they outlast Secrets and
//! Ingresses. The numbers are Let's Encrypt's, because CAs do not publish theirs through ACME.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::clock::{HOUR, MINUTE};
use crate::domains::{Hosts, validated_name};
use crate::plan::{Cause, DNS_RATE_LIMIT_DELAY, Error};

/// Let's Encrypt allows five failed validations of a host per hour.
const FAILED_VALIDATIONS_MAX: usize = 4;
/// The delay after a host's latest failure, by the number of failures in the last hour. It keeps several
/// Secrets from using the hour's attempts at once.
const VALIDATION_DELAYS: [i64; FAILED_VALIDATIONS_MAX] = [0, 0, 5 * MINUTE, 15 * MINUTE];
/// Let's Encrypt allows five certificates for the same hosts, and restores one every 34 hours.
const DUPLICATES_MAX: i64 = 5;
const DUPLICATE_INTERVAL: i64 = 34 * HOUR;
/// Let's Encrypt allows an account 300 orders in three hours. One namespace gets half of them.
const NAMESPACE_ORDERS_MAX: i64 = 150;
const NAMESPACE_ORDER_INTERVAL: i64 = 3 * HOUR / NAMESPACE_ORDERS_MAX;
/// A response does not say whether its limit applies to the account or to one domain. So it stops other
/// orders for at most this long, and the next response renews the pause if necessary.
const PAUSE_MAX: i64 = HOUR;
const PAUSE_MIN: i64 = 5;
/// The pause after the CA has refused the account, which all orders share.
const ACCOUNT_PAUSE: i64 = 30;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Limits {
    /// The times of the last hour's failed validations, oldest first, by validated name. A validation in
    /// progress counts as failed, in case the process exits.
    failed_validations: BTreeMap<String, Vec<FailedValidation>>,
    /// When all duplicates are available again, by hash of the hosts.
    duplicates: BTreeMap<String, i64>,
    /// When all orders are available again, by namespace.
    orders: BTreeMap<String, i64>,
    /// When the rate limit ends that an order of a namespace has met.
    limited_namespaces: BTreeMap<String, i64>,
    /// It stops all requests to the CA.
    pub(crate) ca_pause: Option<Delay>,
    /// It stops all requests to the DNS provider.
    pub(crate) dns_pause: Option<Delay>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct FailedValidation {
    at: i64,
    cause: Cause,
}

/// Why a certificate is ordered, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// It is the ingress's default certificate.
    Default,
    Renewal,
    New,
}

/// A limit that postpones an order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Delay {
    pub(crate) until: i64,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
}

impl Limits {
    /// Forgets what has expired, and what lies too far ahead because the clock was set back.
    pub(crate) fn prune(&mut self, now: i64) {
        self.failed_validations.retain(|_, failures| {
            failures.retain(|failure| (now - HOUR..=now).contains(&failure.at));
            !failures.is_empty()
        });

        let latest = now + DUPLICATES_MAX * DUPLICATE_INTERVAL;
        self.duplicates
            .retain(|_, restored_at| (now + 1..=latest).contains(&*restored_at));

        let latest = now + NAMESPACE_ORDERS_MAX * NAMESPACE_ORDER_INTERVAL;
        self.orders
            .retain(|_, restored_at| (now + 1..=latest).contains(&*restored_at));
        self.limited_namespaces
            .retain(|_, until| (now + 1..=now + PAUSE_MAX).contains(&*until));

        for pause in [&mut self.ca_pause, &mut self.dns_pause] {
            pause.take_if(|pause| !(now + 1..=now + PAUSE_MAX).contains(&pause.until));
        }
    }

    /// Forgets the failed validations, which expire within an hour and are the only part with host names.
    pub(crate) fn clear_validations(&mut self) {
        self.failed_validations.clear();
    }

    /// Counts a validation as failed until [`Self::cancel_validation`].
    pub(crate) fn start_validation(&mut self, host: &str, cause: Cause, now: i64) {
        let name = validated_name(host).to_string();
        let failures = self.failed_validations.entry(name).or_default();
        failures.push(FailedValidation { at: now, cause });
    }

    /// Takes back the latest validation of a host, which has succeeded or was never requested.
    pub(crate) fn cancel_validation(&mut self, host: &str) {
        if let Some(failures) = self.failed_validations.get_mut(validated_name(host)) {
            failures.pop();
        }
    }

    /// The longest delay that failed validations impose on one of the hosts.
    pub(crate) fn validation_delay(&self, hosts: &Hosts, now: i64) -> Option<Delay> {
        let mut longest: Option<Delay> = None;
        for host in hosts {
            let name = validated_name(host);
            let Some(failures) = self.failed_validations.get(name) else {
                continue;
            };
            let Some(latest) = failures.last() else {
                continue;
            };

            // A name and its wildcard are two validations of that name.
            let needed = hosts.iter().filter(|other| validated_name(other) == name).count();
            let until = match (failures.len() + needed).checked_sub(FAILED_VALIDATIONS_MAX + 1) {
                Some(index) => failures.get(index).unwrap_or(latest).at + HOUR + 1,
                None => latest.at + VALIDATION_DELAYS[failures.len()],
            };

            if until > longest.as_ref().map_or(now, |delay| delay.until) {
                longest = Some(Delay {
                    until,
                    cause: latest.cause,
                    reason: format!("validations of {name} have failed repeatedly, and the CA limits them"),
                });
            }
        }
        longest
    }

    /// Counts a certificate that is about to be issued.
    pub(crate) fn add_duplicate(&mut self, hosts: &Hosts, now: i64) {
        let restored_at = self.duplicates.entry(hash(hosts)).or_default();
        let next = now.max(*restored_at) + DUPLICATE_INTERVAL;
        *restored_at = next.min(now + DUPLICATES_MAX * DUPLICATE_INTERVAL);
    }

    /// Takes back a certificate that was not issued, or does not count.
    pub(crate) fn cancel_duplicate(&mut self, hosts: &Hosts) {
        if let Some(restored_at) = self.duplicates.get_mut(&hash(hosts)) {
            *restored_at -= DUPLICATE_INTERVAL;
        }
    }

    /// Counts an order that the CA has created.
    pub(crate) fn add_order(&mut self, namespace: &str, now: i64) {
        let restored_at = self.orders.entry(namespace.to_string()).or_default();
        let next = now.max(*restored_at) + NAMESPACE_ORDER_INTERVAL;
        *restored_at = next.min(now + NAMESPACE_ORDERS_MAX * NAMESPACE_ORDER_INTERVAL);
    }

    /// The limit that keeps a namespace from creating an order.
    pub(crate) fn order_delay(&self, namespace: &str, urgency: Urgency, now: i64) -> Option<Delay> {
        let mut delays = Vec::from_iter(self.ca_pause.clone());

        if let Some(until) = self.limited_namespaces.get(namespace) {
            delays.push(Delay {
                until: *until,
                cause: Cause::RateLimited,
                reason: "the CA limits the rate, so the namespace's orders wait".to_string(),
            });
        }

        // A limit that two namespaces meet is probably the account's. It lasts until only one is left.
        if urgency == Urgency::New && self.limited_namespaces.len() > 1 {
            delays.push(Delay {
                until: self
                    .limited_namespaces
                    .values()
                    .copied()
                    .min()
                    .unwrap_or_default(),
                cause: Cause::RateLimited,
                reason: "the CA limits the rate, so all new requests wait".to_string(),
            });
        }

        if let Some(restored_at) = self.orders.get(namespace) {
            delays.push(Delay {
                until: restored_at - (NAMESPACE_ORDERS_MAX - 1) * NAMESPACE_ORDER_INTERVAL,
                cause: Cause::TooManyOrders,
                reason: format!("the namespace has made {NAMESPACE_ORDERS_MAX} orders within three hours"),
            });
        }

        delays.retain(|delay| delay.until > now);
        delays.into_iter().max_by_key(|delay| delay.until)
    }

    pub(crate) fn duplicate_delay(&self, hosts: &Hosts, now: i64) -> Option<Delay> {
        let restored_at = self.duplicates.get(&hash(hosts))?;
        let until = restored_at - (DUPLICATES_MAX - 1) * DUPLICATE_INTERVAL;
        if until <= now {
            return None;
        }

        Some(Delay {
            until,
            cause: Cause::Duplicates,
            reason: format!("the same hosts got {DUPLICATES_MAX} certificates within a week"),
        })
    }

    /// Pauses other orders if the error of a namespace's order would affect them too.
    pub(crate) fn pause_for(&mut self, error: &Error, namespace: &str, now: i64) {
        let requested = error.retry_at.map(|at| at.saturating_sub(now));
        if error.cause == Cause::RateLimited {
            let until = now + requested.unwrap_or(PAUSE_MAX).clamp(PAUSE_MIN, PAUSE_MAX);
            let known = self.limited_namespaces.entry(namespace.to_string()).or_default();
            *known = until.max(*known);
            return;
        }

        let (pause, duration) = match (error.cause, requested) {
            (Cause::Unavailable, Some(duration)) => (&mut self.ca_pause, duration),
            (Cause::Account | Cause::ExternalAccount, _) => (&mut self.ca_pause, ACCOUNT_PAUSE),
            (Cause::DnsRateLimited | Cause::DnsUnavailable, Some(duration)) => {
                (&mut self.dns_pause, duration)
            }
            (Cause::DnsRateLimited, None) => (&mut self.dns_pause, DNS_RATE_LIMIT_DELAY),
            _ => return,
        };

        let until = now + duration.clamp(PAUSE_MIN, PAUSE_MAX);
        if pause.as_ref().is_none_or(|pause| pause.until < until) {
            // The provider's reason may name the hosts of another namespace, whose Events must not show them.
            let reason = match error.cause {
                Cause::DnsRateLimited | Cause::DnsUnavailable => {
                    "the DNS provider has asked for a pause, so all orders wait".to_string()
                }
                _ => error.reason.clone(),
            };
            *pause = Some(Delay {
                until,
                cause: error.cause,
                reason,
            });
        }
    }
}

fn hash(hosts: &Hosts) -> String {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for host in hosts {
        context.update(host.as_bytes());
        context.update(b",");
    }

    let mut prefix = [0; 8];
    prefix.copy_from_slice(&context.finish().as_ref()[..8]);
    format!("{:016x}", u64::from_be_bytes(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domains::hosts;

    #[test]
    fn no_hour_has_five_failed_validations_of_a_host_whichever_secrets_request_it() {
        let secrets = [
            hosts(&["a"]),
            hosts(&["a", "b"]),
            hosts(&["a", "*.a"]),
            hosts(&["*.a"]),
        ];

        for seed in 0..50_u64 {
            let mut limits = Limits::default();
            let mut failed = Vec::new();

            for now in (0..6 * HOUR).step_by(20) {
                limits.prune(now);
                let random = svcnet_fnv::fnv1a_64(seed, &now.to_be_bytes()) >> 32;
                let requested = &secrets[usize::try_from(random).unwrap() % secrets.len()];
                if limits.validation_delay(requested, now).is_some() {
                    continue;
                }

                for host in requested {
                    limits.start_validation(host, Cause::Refused, now);
                    if validated_name(host) == "a" {
                        failed.push(now);
                    }
                }
            }

            assert!(failed.len() >= 12, "{seed}: {failed:?}");
            assert!(
                failed.windows(5).all(|five| five[4] - five[0] > HOUR),
                "{seed}: {failed:?}"
            );
        }
    }

    #[test]
    fn successful_validations_cost_nothing() {
        let mut limits = Limits::default();
        for _ in 0..10 {
            limits.start_validation("*.a", Cause::DnsValidation, 0);
            limits.cancel_validation("*.a");
        }

        limits.prune(0);
        assert_eq!(limits, Limits::default());
    }

    #[test]
    fn the_sixth_certificate_for_the_same_hosts_waits() {
        let mut limits = Limits::default();
        for now in 0..5 {
            assert_eq!(limits.duplicate_delay(&hosts(&["a"]), now), None);
            limits.add_duplicate(&hosts(&["a"]), now);
            limits.prune(now);
        }

        let delay = limits.duplicate_delay(&hosts(&["a"]), 5).unwrap();
        assert_eq!(delay.until, 34 * HOUR);
        assert_eq!(limits.duplicate_delay(&hosts(&["a", "b"]), 5), None);
    }

    #[test]
    fn a_rate_limit_pauses_the_namespace_unless_it_names_hosts() {
        for (cause, retry_at, expected) in [
            (Cause::RateLimited, Some(700), Some(700)),
            (Cause::RateLimited, Some(i64::MAX), Some(100 + HOUR)),
            (Cause::RateLimited, Some(i64::MIN), Some(105)),
            (Cause::Unavailable, Some(700), Some(700)),
            (Cause::Unavailable, None, None),
            (Cause::HostRateLimited, Some(700), None),
            (Cause::DnsRateLimited, Some(700), None),
        ] {
            let mut limits = Limits::default();
            limits.pause_for(&Error::new(cause, "").with_retry_at(retry_at), "a", 100);
            limits.prune(100);

            let delay = limits.order_delay("a", Urgency::Renewal, 100);
            assert_eq!(delay.map(|delay| delay.until), expected, "{cause:?}");
        }
    }

    #[test]
    fn only_a_rate_limit_of_two_namespaces_stops_the_new_requests_of_others() {
        let error = Error::new(Cause::RateLimited, "");
        let mut limits = Limits::default();

        limits.pause_for(&error, "red", 0);
        assert_eq!(limits.order_delay("blue", Urgency::New, 0), None);

        limits.pause_for(&error, "amber", 0);
        assert!(limits.order_delay("blue", Urgency::New, 0).is_some());
        assert_eq!(limits.order_delay("blue", Urgency::Renewal, 0), None);
        assert_eq!(limits.order_delay("kube-system", Urgency::Default, 0), None);
    }

    #[test]
    fn a_namespace_gets_half_of_the_orders_of_the_account() {
        let mut limits = Limits::default();
        for _ in 0..150 {
            assert_eq!(limits.order_delay("red", Urgency::New, 0), None);
            limits.add_order("red", 0);
            limits.prune(0);
        }

        assert_eq!(limits.order_delay("red", Urgency::New, 0).unwrap().until, 72);
        assert_eq!(limits.order_delay("blue", Urgency::New, 0), None);
    }
}
