//! Counts the responses of the last minute.
//!
//! Each series of a worker has a ring of time slots. A response resets its slot if that is stale, and readers
//! skip stale slots, so no timer is needed. Updates happen under the lock that the worker already holds to
//! find the series.

use std::fmt::Write as _;
use std::sync::Weak;
use std::time::{Duration, Instant};

use http::StatusCode;

use super::Worker;
use super::incidents::Incident;
use crate::dataplane::responses::{
    LATENCY_BOUNDS_MS, Latency, Origin, Outcome, RecentResponses, RouteId, RouteResponses,
};
use crate::routing::Reason;
use crate::routing::table::{Backend, Route};

const SLOT_SECONDS: u64 = 10;
const SLOTS: u64 = 6;

/// Reads the recent responses of all workers. Cheap to clone, and does not keep the ingress alive.
#[derive(Clone)]
pub struct ResponseReader {
    pub(super) epoch: Instant,
    pub(super) workers: Vec<Weak<Worker>>,
}

/// The responses of one worker with the same route, backend, method, status and origin. Times are relative to
/// the epoch.
pub(super) struct Window {
    /// `None` for requests that match no route.
    route: Option<RouteId>,
    status: u16,
    origin: Origin,
    slots: [Slot; SLOTS as usize],
    latest: Duration,
    /// The error of the latest response. The buffer is reused.
    error: String,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    /// The slot number, counted from the epoch.
    number: u64,
    by_latency: [u32; LATENCY_BOUNDS_MS.len() + 1],
}

impl ResponseReader {
    pub fn incidents(&self) -> Vec<Incident> {
        let workers = self.workers.iter().filter_map(Weak::upgrade);
        workers
            .flat_map(|worker| worker.incidents.read(Instant::now()))
            .collect()
    }

    /// Whether [`Self::read`] may return a failure. This does not copy the routes that work.
    pub(crate) fn has_failures(&self) -> bool {
        let now = self.epoch.elapsed();
        let mut found = false;
        for worker in self.workers.iter().filter_map(Weak::upgrade) {
            worker
                .metrics
                .for_each_window(|window| found = found || window.has_failures(now));
        }
        found
    }

    pub fn read(&self) -> RecentResponses {
        let now = self.epoch.elapsed();
        let mut rows = Vec::new();
        let mut unmatched = 0;
        for worker in self.workers.iter().filter_map(Weak::upgrade) {
            worker.metrics.for_each_window(|window| match window.read(now) {
                Some(row) if window.route.is_some() => rows.push(row),
                Some(row) => unmatched += row.count(),
                None => {}
            });
        }

        let start = Duration::from_secs(oldest_slot(now) * SLOT_SECONDS);
        RecentResponses::new(millis(now.saturating_sub(start)), rows, unmatched)
    }
}

impl Window {
    pub(super) fn new(route: Option<RouteId>, status: StatusCode, origin: Origin) -> Self {
        Self {
            route,
            status: status.as_u16(),
            origin,
            slots: Default::default(),
            latest: Duration::ZERO,
            error: String::new(),
        }
    }

    /// `reason` is why the ingress generated the response, if it did.
    pub(super) fn record(&mut self, now: Duration, latency: Duration, reason: Option<&Reason>) {
        let number = now.as_secs() / SLOT_SECONDS;
        let slot = &mut self.slots[(number % SLOTS) as usize];
        if slot.number != number {
            *slot = Slot {
                number,
                ..Slot::default()
            };
        }

        let latency_ms = latency.as_secs_f64() * 1e3;
        let bucket = LATENCY_BOUNDS_MS.iter().position(|bound| latency_ms <= *bound);
        let count = &mut slot.by_latency[bucket.unwrap_or(LATENCY_BOUNDS_MS.len())];
        *count = count.saturating_add(1);
        self.latest = now;

        if self.status >= 500
            && let Some(reason) = reason
        {
            self.error.clear();
            // Writing to a string cannot fail.
            _ = write!(self.error, "{reason}");
        }
    }

    fn has_failures(&self, now: Duration) -> bool {
        self.status >= 500 && self.read(now).is_some_and(|row| row.failures() > 0)
    }

    /// `None` if no response is recent.
    fn read(&self, now: Duration) -> Option<RouteResponses> {
        let oldest = oldest_slot(now);
        if self.latest.as_secs() / SLOT_SECONDS < oldest {
            return None;
        }

        let mut latency = Latency::default();
        for slot in self.slots.iter().filter(|slot| slot.number >= oldest) {
            for (sum, count) in latency.0.iter_mut().zip(slot.by_latency) {
                *sum += u64::from(count);
            }
        }

        let outcome = Outcome {
            status: self.status,
            origin: self.origin,
            count: latency.0.iter().sum(),
            age_ms: millis(now.saturating_sub(self.latest)),
            error: if self.error.is_empty() {
                None
            } else {
                Some(self.error.clone())
            },
        };

        Some(RouteResponses {
            route: self.route.clone().unwrap_or_default(),
            outcomes: vec![outcome],
            latency,
        })
    }
}

/// Identifies a route and its backend. `selected` is `None` if the response preceded backend selection.
pub(super) fn route_id(route: &Route, selected: Option<&Backend>) -> RouteId {
    let is_only_backend = route
        .gateway
        .as_ref()
        .is_none_or(|entry| entry.backends().len() == 1);
    let backend = match selected {
        None if is_only_backend => Some(&*route.backend),
        selected => selected,
    };

    let service = backend.map(|backend| &backend.service);
    let kind = route
        .gateway
        .as_ref()
        .map_or("Ingress", |entry| entry.kind.name());

    let path = if route.path.is_empty() { "/" } else { &route.path };

    RouteId {
        kind: kind.to_string(),
        namespace: route.ingress.namespace.to_string(),
        name: route.ingress.name.to_string(),
        host: route.host.clone(),
        path: path.to_string(),
        service: service
            .filter(|key| !key.name.is_empty())
            .map(ToString::to_string),
    }
}

fn oldest_slot(now: Duration) -> u64 {
    (now.as_secs() / SLOT_SECONDS).saturating_sub(SLOTS - 1)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_expire_without_a_timer() {
        let mut window = Window::new(None, StatusCode::BAD_GATEWAY, Origin::UpstreamFailed);
        // The last one reuses the slot of the first two.
        for second in [3, 9, 25, 61] {
            let reason = Reason::Backend(format!("at {second}"));
            window.record(
                Duration::from_secs(second),
                Duration::from_millis(7),
                Some(&reason),
            );
        }

        let row = window.read(Duration::from_secs(62)).unwrap();
        let outcome = &row.outcomes[0];
        assert_eq!(outcome.count, 2);
        assert_eq!(outcome.age_ms, 1000);
        assert_eq!(outcome.error.as_deref(), Some("at 61"));
        assert_eq!(row.latency.0[4], 2);
        assert_eq!(window.read(Duration::from_secs(80)).unwrap().count(), 1);
        assert_eq!(window.read(Duration::from_secs(119)).unwrap().count(), 1);
        assert_eq!(window.read(Duration::from_secs(120)), None);
        assert!(window.has_failures(Duration::from_secs(119)));
        assert!(!window.has_failures(Duration::from_secs(120)));
    }
}
