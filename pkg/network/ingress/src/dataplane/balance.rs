//! Selects the endpoint of a backend for a request.

use std::net::SocketAddr;

use http::HeaderValue;
use jiff::Timestamp;
use svcnet_fnv::{BASIS_64, fnv1a_64};

use crate::routing::request::Scheme;
use crate::routing::settings::Affinity;

/// The default cookie name; `session-cookie-name` overrides it.
const DEFAULT_COOKIE_NAME: &str = "INGRESSCOOKIE";

/// The order in which endpoints are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Round-robin, starting at this index.
    RoundRobin(usize),
    /// By hash, so that a client keeps its endpoint (`upstream-hash-by`).
    Hash(u64),
    /// This endpoint first (session affinity).
    Pinned(SocketAddr),
}

/// The next endpoint to try.
pub(super) fn next(endpoints: &[SocketAddr], tried: &[SocketAddr], order: Order) -> Option<SocketAddr> {
    let mut untried = endpoints.iter().filter(|endpoint| !tried.contains(endpoint));
    match order {
        Order::RoundRobin(counter) => {
            let start = counter % endpoints.len().max(1);
            let (before, after) = endpoints.split_at(start);
            after
                .iter()
                .chain(before)
                .find(|endpoint| !tried.contains(endpoint))
                .copied()
        }
        // Rendezvous hashing: if an endpoint is removed, only its requests move.
        Order::Hash(hash) => untried
            .max_by_key(|endpoint| mix(hash ^ endpoint_hash(**endpoint)))
            .copied(),
        Order::Pinned(pinned) if !tried.contains(&pinned) => Some(pinned),
        Order::Pinned(_) => untried.next().copied(),
    }
}

/// FNV-1a, which is stable across nodes and versions.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    mix(fnv1a_64(BASIS_64, bytes))
}

/// The MurmurHash3 finalizer, which spreads the hashes of similar strings.
fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

fn endpoint_hash(endpoint: SocketAddr) -> u64 {
    hash(endpoint.to_string().as_bytes())
}

impl Affinity {
    pub(super) fn cookie_name(&self) -> &str {
        self.cookie.as_deref().unwrap_or(DEFAULT_COOKIE_NAME)
    }

    /// The endpoint that a cookie refers to.
    pub(super) fn endpoint(value: &str, endpoints: &[SocketAddr]) -> Option<SocketAddr> {
        let hash = u64::from_str_radix(value, 16).ok()?;
        endpoints
            .iter()
            .find(|endpoint| endpoint_hash(**endpoint) == hash)
            .copied()
    }

    /// Builds the `Set-Cookie` value that pins a client to an endpoint. `path` is the rule's path.
    pub(super) fn set_cookie(
        &self,
        endpoint: SocketAddr,
        path: &str,
        scheme: Scheme,
        now: Timestamp,
    ) -> Option<HeaderValue> {
        let default_path = if path.is_empty() { "/" } else { path };
        let path = self.path.as_deref().unwrap_or(default_path);
        let mut cookie = format!(
            "{}={:016x}; Path={path}",
            self.cookie_name(),
            endpoint_hash(endpoint)
        );

        if let Some(domain) = &self.domain {
            cookie.push_str(&format!("; Domain={domain}"));
        }

        if let Some(seconds) = self.expires.and_then(|seconds| i64::try_from(seconds).ok()) {
            let time = Timestamp::from_second(now.as_second().saturating_add(seconds)).ok()?;
            cookie.push_str(&time.strftime("; Expires=%a, %d %b %Y %H:%M:%S GMT").to_string());
        }

        if let Some(age) = self.max_age.or(self.expires) {
            cookie.push_str(&format!("; Max-Age={age}"));
        }

        // As in ingress-nginx, `session-cookie-secure` only adds the attribute.
        if self.secure == Some(true) || scheme == Scheme::Https {
            cookie.push_str("; Secure");
        }

        cookie.push_str("; HttpOnly");
        if let Some(same_site) = &self.same_site {
            cookie.push_str(&format!("; SameSite={same_site}"));
        }

        cookie.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(count: u8) -> Vec<SocketAddr> {
        (1..=count)
            .map(|host| SocketAddr::from(([10, 244, 0, host], 80)))
            .collect()
    }

    fn select_by_hash(endpoints: &[SocketAddr], key: u32) -> SocketAddr {
        let order = Order::Hash(hash(key.to_string().as_bytes()));
        next(endpoints, &[], order).unwrap()
    }

    #[test]
    fn each_endpoint_is_tried_once() {
        let all = endpoints(3);
        for order in [Order::RoundRobin(4), Order::Hash(7), Order::Pinned(all[2])] {
            let mut tried = Vec::new();
            while let Some(endpoint) = next(&all, &tried, order) {
                tried.push(endpoint);
            }
            tried.sort_unstable();
            assert_eq!(tried, all, "{order:?}");
        }

        assert_eq!(next(&[], &[], Order::RoundRobin(1)), None);
    }

    #[test]
    fn hashes_spread_and_move_only_with_their_endpoint() {
        let four = endpoints(4);
        let three = endpoints(3);

        for endpoint in &four {
            let count = (0..1000)
                .filter(|n| select_by_hash(&four, *n) == *endpoint)
                .count();
            assert!((200..300).contains(&count), "{count}");
        }

        let moved = (0..1000).filter(|n| {
            select_by_hash(&four, *n) != four[3] && select_by_hash(&four, *n) != select_by_hash(&three, *n)
        });
        assert_eq!(moved.count(), 0);
    }

    #[test]
    fn cookies_name_endpoints() {
        let all = endpoints(3);
        let cookie = Affinity::default()
            .set_cookie(all[1], "/p", Scheme::Https, Timestamp::UNIX_EPOCH)
            .unwrap();
        let cookie = cookie.to_str().unwrap();

        assert_eq!(
            cookie,
            "INGRESSCOOKIE=67f448f4eedf99ae; Path=/p; Secure; HttpOnly"
        );

        let value = &cookie[14..30];
        assert_eq!(Affinity::endpoint(value, &all), Some(all[1]));
        assert_eq!(Affinity::endpoint(value, &all[..1]), None);
        assert_eq!(Affinity::endpoint("x", &all), None);

        let affinity = Affinity {
            cookie: Some("c".into()),
            expires: Some(60),
            secure: Some(false),
            same_site: Some("Lax".into()),
            ..Affinity::default()
        };
        let cookie = affinity
            .set_cookie(all[0], "", Scheme::Http, Timestamp::UNIX_EPOCH)
            .unwrap();

        assert!(
            cookie.to_str().unwrap().ends_with(
                "; Path=/; Expires=Thu, 01 Jan 1970 00:01:00 GMT; Max-Age=60; HttpOnly; SameSite=Lax"
            ),
            "{cookie:?}"
        );
    }

    /// Clients would lose their affinity in an upgrade if this changed.
    #[test]
    fn the_hash_is_fixed() {
        assert_eq!(hash(b"10.0.0.1:80"), 0x5ed8_f827_5e47_a14a);
    }
}
