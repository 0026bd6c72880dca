//! Status codes and latency of each route over the last minute, summed over the nodes.

use std::collections::BTreeMap;

use serde::Serialize;
use svcnet_ingress::responses::{Origin, Outcome, RecentResponses, RouteResponses};

use crate::entry_points::counter_key;

/// A route counts as failing, or as recovered, once it has had only errors, or none, for this long.
const HEALTH_DELAY_MS: u64 = 5000;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteStats {
    count: u64,
    /// Responses with a status of 500 or above.
    errors: u64,
    /// Requests per second, averaged over the window.
    rate: f64,
    health: Health,
    codes: Vec<Code>,
    /// The median, the 95th and the 99th percentile.
    latency_ms: [Option<f64>; 3],
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<LastError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Health {
    Good,
    /// Some requests fail, or have failed within the window.
    Warn,
    Bad,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Code {
    status: u16,
    count: u64,
    origin: Origin,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct LastError {
    status: u16,
    age_seconds: u64,
    /// Why the ingress generated it. `None` for a response of the backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

/// Computes the statistics, keyed by `SERVICE COUNTER`, or by `ORIGIN COUNTER` if no backend was chosen; see
/// [`EntryPoint`](crate::entry_points::EntryPoint).
pub(crate) fn route_stats<'a>(
    nodes: impl Iterator<Item = &'a RecentResponses>,
) -> BTreeMap<String, RouteStats> {
    let mut sums: BTreeMap<String, (RouteResponses, f64)> = BTreeMap::new();
    for node in nodes {
        let window_seconds = (node.window_ms as f64 / 1e3).max(1.0);
        for row in &node.routes {
            let route = &row.route;
            let owner = match &route.service {
                Some(service) => service.clone(),
                None => format!("{} {}/{}", route.kind, route.namespace, route.name),
            };
            let key = format!("{owner} {}", counter_key(&route.host, &route.path));

            let (sum, rate) = sums.entry(key).or_default();
            sum.add(row);
            *rate += row.count() as f64 / window_seconds;
        }
    }

    sums.into_iter()
        .map(|(key, (sum, rate))| (key, RouteStats::of(&sum, rate)))
        .collect()
}

fn is_server_error(outcome: &Outcome) -> bool {
    outcome.status >= 500
}

/// The most recent outcome that matches the predicate.
fn latest(sum: &RouteResponses, predicate: fn(&Outcome) -> bool) -> Option<&Outcome> {
    sum.outcomes
        .iter()
        .filter(|outcome| predicate(outcome))
        .min_by_key(|outcome| outcome.age_ms)
}

fn is_older(a: &Outcome, b: &Outcome) -> bool {
    a.age_ms > b.age_ms.saturating_add(HEALTH_DELAY_MS)
}

impl RouteStats {
    fn of(sum: &RouteResponses, rate: f64) -> Self {
        let count = sum.count();
        let answered = count - sum.abandoned();
        let errors = sum.server_errors();
        let last_error = latest(sum, is_server_error);
        let last_success = latest(sum, |outcome| {
            !is_server_error(outcome) && outcome.origin != Origin::Abandoned
        });

        let health = match (last_error, last_success) {
            (None, _) if sum.abandoned() > answered => Health::Warn,
            (None, _) => Health::Good,
            (Some(_), None) => Health::Bad,
            (Some(error), Some(success)) if is_older(success, error) => Health::Bad,
            (Some(error), Some(success)) if is_older(error, success) || errors < answered / 2 => Health::Warn,
            (Some(_), Some(_)) => Health::Bad,
        };

        let codes = sum.outcomes.iter().map(|outcome| Code {
            status: outcome.status,
            count: outcome.count,
            origin: outcome.origin,
        });
        Self {
            count,
            errors,
            rate,
            health,
            codes: codes.collect(),
            latency_ms: [0.5, 0.95, 0.99].map(|quantile| sum.latency.quantile_ms(quantile)),
            last_error: last_error.map(|outcome| LastError {
                status: outcome.status,
                age_seconds: outcome.age_ms / 1000,
                text: outcome.error.clone(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// The responses of a node with one route and one status code.
    fn responses(status: u16, count: u64, age_ms: u64) -> RecentResponses {
        let outcome = json!({"status": status, "origin": "backend", "count": count, "ageMs": age_ms});
        let route = json!({"host": "a.test", "path": "/", "service": "shop/web", "outcomes": [outcome]});
        from_value(json!({"windowMs": 50_000, "routes": [route]})).unwrap()
    }

    /// Asserts the health of a route whose nodes have sent 100 responses in total.
    #[track_caller]
    fn assert_health(nodes: &[RecentResponses], expected: Health) {
        let stats = route_stats(nodes.iter()).remove("shop/web a.test/").unwrap();

        assert_eq!(stats.health, expected);
        assert_eq!(stats.count, 100);
        assert!((stats.rate - 2.0).abs() < 1e-9);
    }

    fn abandoned(count: u64) -> RecentResponses {
        let mut recent = responses(499, count, 0);
        recent.routes[0].outcomes[0].origin = Origin::Abandoned;
        recent
    }

    #[test]
    fn an_abandoned_request_is_not_a_success() {
        assert_health(&[abandoned(100)], Health::Warn);
        assert_health(&[abandoned(95), responses(200, 5, 100)], Health::Warn);
        assert_health(&[abandoned(90), responses(504, 10, 6000)], Health::Bad);
        assert_health(&[abandoned(10), responses(200, 90, 100)], Health::Good);
    }

    #[test]
    fn health_follows_the_latest_responses() {
        assert_health(&[responses(200, 90, 0), responses(404, 10, 0)], Health::Good);
        assert_health(&[responses(200, 95, 0), responses(500, 5, 100)], Health::Warn);
        assert_health(&[responses(200, 10, 0), responses(500, 90, 100)], Health::Bad);
        assert_health(&[responses(503, 100, 40_000)], Health::Bad);

        // A route that has just started to fail, and one that has just recovered.
        assert_health(&[responses(200, 90, 6000), responses(503, 10, 0)], Health::Bad);
        assert_health(&[responses(200, 10, 0), responses(503, 90, 6000)], Health::Warn);
    }
}
