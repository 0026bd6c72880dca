//! Per-client limits on requests in flight.
//!
//! A client is a user, or an address if unauthenticated. Watches are counted separately, because they last
//! for hours. A request counts until the last byte of its response is sent, or its client disconnects.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http_body_util::BodyExt as _;
use svcnet_api::ApiError;
use svcnet_sync::Mutex;

use super::measurements::InFlightGuard;
use crate::auth::User;
use crate::budget::Limits;
use crate::budget::{Allowance, Share, too_many_requests};

/// The memory of a query for each of its bytes: it is decoded, and its selectors are parsed.
const QUERY_FACTOR: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RequestKind {
    Request,
    Watch,
}

/// The requests and watches in flight.
type Counts = Arc<Mutex<HashMap<CountKey, usize>>>;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CountKey {
    client: String,
    kind: RequestKind,
}

/// Counts the requests of all clients.
#[derive(Debug)]
pub(crate) struct InFlight {
    limits: Limits,
    counts: Counts,
}

/// A request or watch in flight, until dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    counts: Counts,
    key: CountKey,
    metrics_guard: Option<InFlightGuard>,
    memory: Option<Share>,
}

impl InFlight {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            counts: Arc::default(),
        }
    }

    /// Counts a request, or refuses it with 429 if its client has reached the limit.
    pub(crate) fn enter(
        &self,
        user: &User,
        from: Option<IpAddr>,
        kind: RequestKind,
    ) -> Result<Permit, ApiError> {
        let client = match from {
            Some(from) if user.is_anonymous() => from.to_string(),
            _ => user.name.clone(),
        };
        let limit = match kind {
            RequestKind::Request => self.limits.requests_max,
            RequestKind::Watch => self.limits.watches_max,
        };

        let key = CountKey { client, kind };
        let mut counts = self.counts.lock();
        let count = counts.get(&key).copied().unwrap_or_default();
        if count >= limit {
            return Err(too_many_requests());
        }
        counts.insert(key.clone(), count + 1);

        Ok(Permit {
            counts: self.counts.clone(),
            key,
            metrics_guard: None,
            memory: None,
        })
    }
}

impl Permit {
    /// Keeps the request in the metrics for as long as it counts against the limit.
    pub(crate) fn with_metrics(mut self, metrics_guard: InFlightGuard) -> Self {
        self.metrics_guard = Some(metrics_guard);
        self
    }

    /// Also counts the memory of the request without its body, or refuses it with 429.
    pub(crate) fn reserve_memory(
        mut self,
        allowance: &Allowance,
        request: &Request,
    ) -> Result<Self, ApiError> {
        let header_bytes: usize = request
            .headers()
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum();
        let query_bytes = request.uri().query().map_or(0, str::len);
        let bytes = header_bytes + request.uri().path().len() + QUERY_FACTOR * query_bytes;

        self.memory = Some(match self.key.kind {
            RequestKind::Request => allowance.request(bytes)?,
            RequestKind::Watch => allowance.watch(bytes)?,
        });
        Ok(self)
    }

    /// Counts the request until its response is sent.
    pub(crate) fn hold(self: Arc<Self>, response: Response) -> Response {
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                // Capturing the permit ties it to the body.
                _ = &self;
                error
            }))
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::Reason;

    use super::*;

    #[test]
    fn clients_have_separate_limits() {
        let limits = Limits {
            requests_max: 2,
            watches_max: 1,
            ..Limits::default()
        };
        let in_flight = InFlight::new(limits);
        let alice = User::new("alice", []);
        let bob = User::new("bob", []);

        let first = in_flight.enter(&alice, None, RequestKind::Request).unwrap();
        let _second = in_flight.enter(&alice, None, RequestKind::Request).unwrap();
        let error = in_flight.enter(&alice, None, RequestKind::Request).unwrap_err();
        assert_eq!(error.reason, Reason::TooManyRequests);

        let _watch = in_flight.enter(&alice, None, RequestKind::Watch).unwrap();
        assert!(in_flight.enter(&alice, None, RequestKind::Watch).is_err());

        drop(in_flight.enter(&bob, None, RequestKind::Request).unwrap());

        drop(first);
        drop(in_flight.enter(&alice, None, RequestKind::Request).unwrap());
    }

    #[test]
    fn anonymous_clients_are_counted_by_address() {
        let limits = Limits {
            requests_max: 1,
            ..Limits::default()
        };
        let in_flight = InFlight::new(limits);
        let address = "10.0.0.1".parse().ok();
        let other_address = "10.0.0.2".parse().ok();

        let permit = in_flight
            .enter(&User::anonymous(), address, RequestKind::Request)
            .unwrap();
        assert!(
            in_flight
                .enter(&User::anonymous(), address, RequestKind::Request)
                .is_err()
        );
        drop(
            in_flight
                .enter(&User::anonymous(), other_address, RequestKind::Request)
                .unwrap(),
        );

        drop(permit);
        assert!(in_flight.counts.lock().is_empty());
    }
}
