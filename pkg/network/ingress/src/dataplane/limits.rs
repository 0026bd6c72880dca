//! Rate and connection limits per client and Ingress, shared by all workers of the node.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_model::types::ObjectKey;
use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;

use super::live_routes::LiveRoutes;
use crate::routing::settings;

/// Maximum number of tracked clients. Inactive clients are evicted beyond it.
const CLIENTS_MAX: usize = 100_000;
/// The default burst size, as a multiple of the rate (`limit-burst-multiplier`).
const DEFAULT_BURST_MULTIPLIER: u32 = 5;

/// The limiter state of all clients. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Limits(Arc<Mutex<Clients>>);

#[derive(Debug, Default)]
struct Clients {
    /// The time at which each leaky bucket will be empty, by client and request interval.
    rates: HashMap<(Key, Duration), Instant>,
    /// The number of requests in flight.
    in_flight: HashMap<Key, u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    ingress: ObjectKey,
    client: IpAddr,
}

/// A request that counts towards `limit-connections`.
#[derive(Debug)]
pub(super) struct Permit {
    limits: Limits,
    key: Key,
}

/// The limit that a client has exceeded.
#[derive(Debug)]
pub(super) enum LimitExceeded {
    /// `limit-rps` or `limit-rpm`
    Rate,
    Connections,
}

impl Limits {
    /// Removes the buckets that are empty or belong to deleted Ingresses.
    pub(super) fn retain(&self, live: &LiveRoutes<'_>, now: Instant) {
        let mut clients = self.0.lock();
        clients
            .rates
            .retain(|(key, _), empty_at| *empty_at > now && live.has_object(&key.ingress));
        clients.rates.shrink_if_sparse();
        clients.in_flight.shrink_if_sparse();
    }

    pub(super) fn admit(
        &self,
        limits: &settings::Limits,
        ingress: &ObjectKey,
        client: IpAddr,
        now: Instant,
    ) -> Result<Option<Permit>, LimitExceeded> {
        let is_unlimited =
            limits.per_second.is_none() && limits.per_minute.is_none() && limits.connections.is_none();
        if is_unlimited || limits.exempt.iter().any(|network| network.contains(&client)) {
            return Ok(None);
        }

        let key = Key {
            ingress: ingress.clone(),
            client,
        };
        let mut clients = self.0.lock();
        let burst = limits.burst.unwrap_or(DEFAULT_BURST_MULTIPLIER);
        for (rate, period_seconds) in [(limits.per_second, 1), (limits.per_minute, 60)] {
            if let Some(rate) = rate {
                let interval = Duration::from_secs(period_seconds) / rate;
                clients.check_rate(&key, interval, rate.saturating_mul(burst), now)?;
            }
        }

        let Some(connections_max) = limits.connections else {
            return Ok(None);
        };
        let in_flight = clients.in_flight.entry(key.clone()).or_default();
        if *in_flight >= connections_max {
            return Err(LimitExceeded::Connections);
        }

        *in_flight += 1;
        Ok(Some(Permit {
            limits: self.clone(),
            key,
        }))
    }
}

impl Clients {
    /// Implements nginx's leaky bucket: each request consumes one interval, and a client may be up to `burst`
    /// intervals ahead.
    fn check_rate(
        &mut self,
        key: &Key,
        interval: Duration,
        burst: u32,
        now: Instant,
    ) -> Result<(), LimitExceeded> {
        if self.rates.len() >= CLIENTS_MAX {
            self.rates.retain(|_, empty_at| *empty_at > now);
        }
        if self.rates.len() >= CLIENTS_MAX {
            self.rates.clear();
        }

        let empty_at = self.rates.entry((key.clone(), interval)).or_insert(now);
        let backlog = empty_at.saturating_duration_since(now);
        if backlog > interval.saturating_mul(burst) {
            return Err(LimitExceeded::Rate);
        }

        *empty_at = now + backlog + interval;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut clients = self.limits.0.lock();
        if let Some(in_flight) = clients.in_flight.get_mut(&self.key) {
            *in_flight -= 1;
            if *in_flight == 0 {
                clients.in_flight.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of eight simultaneous requests pass a limit of one per second.
    fn admitted(limiter: &Limits, client: IpAddr, now: Instant) -> usize {
        let limits = settings::Limits {
            per_second: Some(1),
            ..settings::Limits::default()
        };
        let ingress = ObjectKey::new("default", "w");

        let mut count = 0;
        for _ in 0..8 {
            if limiter.admit(&limits, &ingress, client, now).is_ok() {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn a_rate_allows_bursts_and_recovers() {
        let limiter = Limits::default();
        let client = IpAddr::from([1, 1, 1, 1]);
        let other = IpAddr::from([2, 2, 2, 2]);
        let now = Instant::now();
        let later = now + Duration::from_secs(2);

        assert_eq!(admitted(&limiter, client, now), 6);
        assert_eq!(admitted(&limiter, client, later), 2);
        assert_eq!(admitted(&limiter, other, later), 6);
    }

    #[test]
    fn connections_are_counted_until_they_end() {
        let mut limits = settings::Limits {
            connections: Some(1),
            ..settings::Limits::default()
        };
        let limiter = Limits::default();
        let ingress = ObjectKey::new("default", "w");
        let now = Instant::now();
        let client = IpAddr::from([1, 1, 1, 1]);

        let first = limiter.admit(&limits, &ingress, client, now).unwrap();
        assert!(limiter.admit(&limits, &ingress, client, now).is_err());

        drop(first);
        assert!(limiter.admit(&limits, &ingress, client, now).unwrap().is_some());

        limits.exempt = vec![client.into()];
        assert!(limiter.admit(&limits, &ingress, client, now).unwrap().is_none());
    }
}
