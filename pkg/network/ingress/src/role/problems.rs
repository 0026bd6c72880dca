//! Publishes the problems of the ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_model::types::ObjectKey;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Health, await_or_pending};
use tokio::time::{Instant, sleep_until};

use crate::dataplane::ResponseReader;
use crate::dataplane::responses::RouteResponses;
use crate::desired::Desired;
use crate::desired::problem::format_rule;
use crate::inspect::problems::{ProblemCache, Problems, REQUESTS, ROUTES, SETTINGS};
use crate::view::gateway::RouteKind;
use crate::view::selection::Selection;
use crate::watch::feed::Watches;

/// Publishing copies all problems, so it must not happen for each change. The delay also lets the
/// other objects of a manifest arrive.
const DELAY: Duration = Duration::from_secs(1);
/// How long a failure is remembered without further requests.
const FAILURE_TTL: Duration = Duration::from_secs(600);

pub(super) struct Reporter {
    health: Health,
    due: Option<Instant>,
    /// The objects to check with the next publication.
    pub(super) stale: Selection,
    cache: ProblemCache,
    failures: Failures,
}

/// The objects whose requests fail, by kind and key, with the time of the last failure. Each keeps its first
/// error, so that neither changing endpoints nor pauses in the traffic repeat it in the log.
#[derive(Default)]
struct Failures(BTreeMap<(String, ObjectKey), (Problem, Instant)>);

impl Reporter {
    pub(super) fn new(health: Health) -> Self {
        Self {
            health,
            due: None,
            stale: Selection::default(),
            cache: ProblemCache::default(),
            failures: Failures::default(),
        }
    }

    pub(super) fn schedule(&mut self) {
        self.due.get_or_insert_with(|| Instant::now() + DELAY);
    }

    pub(super) async fn until_due(&self) {
        await_or_pending(self.due.map(sleep_until)).await;
    }

    pub(super) fn publish(&mut self, watches: &Watches, desired: &Desired, responses: &ResponseReader) {
        self.due = None;
        let view = &watches.view;

        if !self.failures.0.is_empty() || responses.has_failures() {
            self.failures.update(&responses.read().routes);
        }
        self.failures.0.retain(|(kind, key), _| match kind.as_str() {
            "Ingress" => desired.problems.contains_key(key),
            kind => RouteKind::ALL
                .into_iter()
                .any(|known| known.name() == kind && view.gateway.routes_of(known).get(key).is_some()),
        });

        let unavailable = watches.referenced.unavailable_secrets().collect();
        let stale = std::mem::take(&mut self.stale);
        let Problems { settings, routes } = self.cache.update(view, desired, stale, &unavailable);
        Feature::new(Vec::new(), settings).publish(&self.health, SETTINGS);
        Feature::new(Vec::new(), routes).publish(&self.health, ROUTES);

        let failures = self.failures.0.values().map(|(problem, _)| problem.clone());
        Feature::new(Vec::new(), failures.collect()).publish(&self.health, REQUESTS);
    }
}

impl Failures {
    fn update(&mut self, responses: &[RouteResponses]) {
        let now = Instant::now();
        self.0.retain(|_, (_, last)| now - *last < FAILURE_TTL);

        let mut failing = BTreeSet::new();
        let mut working = BTreeSet::new();
        for row in responses {
            let route = &row.route;
            let key = ObjectKey::new(&route.namespace, &route.name);
            let name = key.to_string();
            let object = (route.kind.clone(), key);

            if let Some(failure) = row.ongoing_failure() {
                let cause = format!(
                    "{} {name} responded {} to {}: {}",
                    route.kind,
                    failure.status,
                    format_rule(&route.host, &route.path),
                    failure.error.as_deref().unwrap_or("no details")
                );
                let remedy = failure.advice().unwrap_or("trace a request with `svcnet why`");
                let problem = Problem::new(
                    ProblemId::DependencyUnreachable,
                    (&route.kind, &name),
                    cause,
                    remedy,
                );
                let (_, last) = self.0.entry(object.clone()).or_insert((problem, now));
                *last = now;
                failing.insert(object);
            } else if row.failures() == 0 && row.abandoned() < row.count() {
                working.insert(object);
            }
        }

        for object in working.difference(&failing) {
            self.0.remove(object);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(status: u16, origin: &str, error: &str) -> RouteResponses {
        let outcome = json!({"status": status, "origin": origin, "count": 1, "ageMs": 0, "error": error});
        let row =
            json!({"kind": "Ingress", "namespace": "a", "name": "b", "path": "/", "outcomes": [outcome]});
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn a_failure_keeps_its_cause_until_requests_succeed() {
        let mut failures = Failures::default();
        failures.update(&[row(502, "upstreamFailed", "first")]);
        failures.update(&[]);
        failures.update(&[row(499, "abandoned", "")]);
        failures.update(&[row(502, "upstreamFailed", "second"), row(200, "backend", "")]);

        let causes = failures.0.values().map(|(problem, _)| problem.cause.as_str());
        assert_eq!(Vec::from_iter(causes), ["Ingress a/b responded 502 to */: first"]);

        failures.update(&[row(200, "backend", "")]);
        assert!(failures.0.is_empty());
    }
}
