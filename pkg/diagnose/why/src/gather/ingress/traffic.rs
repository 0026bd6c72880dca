//! Checks what the ingresses have recently observed for a route: its responses and incidents.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use svcnet_agent_api::NoParameters;
use svcnet_ingress::dataplane::incidents::{INCIDENTS, Incident, Subject};
use svcnet_ingress::explain::Resolution;
use svcnet_ingress::responses::{Origin, Outcome, RESPONSES, RecentResponses, RouteId, RouteResponses};

use crate::check::{Check, Stage};
use crate::cluster::Cluster;
use crate::gather::collector::{Collector, not_queried};
use crate::gather::paths::ENDPOINTS_MAX;
use crate::reason::{Reason, reason};

/// A browser gives up a loop after about 20 redirects.
const LOOP_REDIRECTS_MIN: u64 = 10;
const INCIDENTS_MAX: usize = 3;
/// The tolerance for the age of a response, which an ingress may round.
const AGE_TOLERANCE: Duration = Duration::from_secs(1);
/// A backend has recovered once it has responded for this long without an abandoned request. One response is
/// not enough, because only some endpoints may hang.
const RECOVERY_MS: u64 = 5000;
/// An older success may precede a change of the route.
const PROOF_AGE_MS_MAX: u64 = 10_000;

#[derive(Default)]
pub(super) struct Traffic {
    responses: RouteResponses,
    /// The newest incident with each remedy. Those that may concern another host count only without others.
    incidents: Vec<Incident>,
    /// The newest failure of a connection that may be a scanner's. It does not affect the verdict.
    stray: Option<Incident>,
    not_queried: Vec<Reason>,
}

impl Collector<'_> {
    /// A successful query also shows that an ingress is running.
    pub(super) async fn traffic(
        &self,
        cluster: &Cluster,
        nodes: &BTreeSet<String>,
        host: &str,
        resolution: &Resolution,
    ) -> Traffic {
        let requests = nodes.iter().take(ENDPOINTS_MAX).map(|node| {
            futures::future::join(
                self.post::<RecentResponses>(node, RESPONSES, &NoParameters {}),
                self.post::<Vec<Incident>>(node, INCIDENTS, &NoParameters {}),
            )
        });
        let results = join_all(Vec::from_iter(requests)).await;

        let mut traffic = Traffic::default();
        let mut incidents = Vec::new();
        for (node, (responses, of_node)) in nodes.iter().zip(results) {
            incidents.extend(of_node.unwrap_or_default());
            match responses {
                Err(error) => traffic.not_queried.push(not_queried(node, &error)),
                Ok(recent) => {
                    for row in recent
                        .routes
                        .iter()
                        .filter(|row| is_for_route(&row.route, resolution))
                    {
                        traffic.responses.add(row);
                    }
                }
            }
        }

        // Scanners fail all the time, so a connection's failure counts only until a request succeeds.
        let successes = traffic
            .responses
            .outcomes
            .iter()
            .filter(|outcome| outcome.status < 300);
        let success_age_ms = successes.map(|outcome| outcome.age_ms).min().unwrap_or(u64::MAX);
        incidents.retain(|incident| match &incident.subject {
            Subject::Route(route) => is_for_route(route, resolution),
            Subject::Endpoint(at) => resolution.endpoints.contains(at),
            _ if incident.age_ms > success_age_ms => false,
            Subject::Host(name) => resolution.certificate.is_some() && name.eq_ignore_ascii_case(host),
            _ => traffic
                .responses
                .latest()
                .is_none_or(|latest| latest.status < 400),
        });
        traffic.set_incidents(incidents, |client| {
            !cluster.is_in_pod_network(client) && is_private(client)
        });
        traffic
    }
}

impl Traffic {
    /// `is_neighbour` is whether an address is that of a proxy or client in the cluster's own network.
    fn set_incidents(&mut self, mut incidents: Vec<Incident>, is_neighbour: impl Fn(IpAddr) -> bool) {
        incidents.sort_by_key(|incident| incident.age_ms);
        let names_host = |incident: &Incident| !matches!(incident.subject, Subject::Client(_));
        if incidents.iter().any(names_host) {
            incidents.retain(names_host);
        }

        for incident in incidents {
            if matches!(incident.subject, Subject::Client(client) if !is_neighbour(client)) {
                self.stray.get_or_insert(incident);
            } else if self.incidents.len() < INCIDENTS_MAX
                && self.incidents.iter().all(|known| known.remedy != incident.remedy)
            {
                self.incidents.push(incident);
            }
        }
    }

    /// The steps for a request that the ingress forwards.
    pub(super) fn checks(&self, resolution: &Resolution) -> Vec<Check> {
        let reasons = self
            .not_queried
            .iter()
            .cloned()
            .chain(self.incidents.iter().map(describe))
            .chain(self.redirect_loop().filter(|_| resolution.certificate.is_some()));
        let mut checks: Vec<Check> = reasons
            .map(|reason| Check::unchecked(Stage::Traffic, reason))
            .collect();
        checks.extend(
            self.stray
                .as_ref()
                .map(|stray| Check::ok(Stage::Traffic, describe(stray).sentence())),
        );
        checks.extend(check_responses(&self.responses, &resolution.remarks.forwarded));
        checks
    }

    /// The steps for a request that the ingress answers itself.
    pub(super) fn route_incidents(&self) -> impl Iterator<Item = Check> {
        self.incidents
            .iter()
            .filter(|incident| matches!(incident.subject, Subject::Route(_)))
            .map(|incident| Check::unchecked(Stage::Traffic, describe(incident)))
    }

    pub(super) fn has_incidents(&self) -> bool {
        !self.incidents.is_empty() || self.redirect_loop().is_some()
    }

    /// The failure of clients that do not see the ingress's certificate.
    pub(super) fn offloaded_failure(&self) -> Option<Reason> {
        self.incidents
            .iter()
            .find(|incident| incident.is_tls_offloaded)
            .map(describe)
            .or_else(|| self.redirect_loop())
    }

    /// A proxy that forwards TCP adds no header, so only the redirects that no request follows reveal it.
    fn redirect_loop(&self) -> Option<Reason> {
        let total = self.responses.count();
        let Outcome { status, count, .. } = self.responses.outcomes.iter().find(|outcome| {
            matches!(
                (outcome.origin, outcome.status),
                (Origin::Configured, 301 | 307 | 308)
            ) && outcome.count >= LOOP_REDIRECTS_MIN.max(total - total / 10)
        })?;
        let reason = reason!(
            RecentErrors,
            { status },
            "in the last minute, the ingress redirected {count} of {total} requests: its redirect to HTTPS loops \
             if a proxy in front terminates TLS and forwards plain HTTP"
        );
        Some(reason.hint(
            "behind such a proxy, turn off force-ssl-redirect and ssl-redirect, or let it send X-Forwarded-Proto \
             and set use-forwarded-headers",
        ))
    }

    pub(super) fn has_just_worked(&self) -> bool {
        self.responses.latest().is_some_and(|latest| {
            latest.origin == Origin::Backend && latest.status < 300 && latest.age_ms < PROOF_AGE_MS_MAX
        })
    }

    /// The latest response with a status, if it was sent within `period`.
    pub(super) fn outcome_within(&self, status: u16, period: Duration) -> Option<&Outcome> {
        self.responses
            .outcomes
            .iter()
            .filter(|outcome| outcome.status == status)
            .min_by_key(|outcome| outcome.age_ms)
            .filter(|outcome| Duration::from_millis(outcome.age_ms) <= period + AGE_TOLERANCE)
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    }
}

fn describe(incident: &Incident) -> Reason {
    let Incident { cause, remedy, .. } = incident;
    let scope = match incident.subject {
        Subject::Client(_) => "; that may concern another host",
        _ => "",
    };
    reason!(RecentErrors, { cause }, "in the last minute, {cause}{scope}").hint(remedy)
}

fn is_for_route(route: &RouteId, resolution: &Resolution) -> bool {
    resolution.route.as_ref().is_some_and(|(key, host, path)| {
        *key.namespace == *route.namespace
            && *key.name == *route.name
            && *host == route.host
            && route.path == if path.is_empty() { "/" } else { path }
    })
}

/// Summarizes the recent responses of a route. `None` if it had no requests.
fn check_responses(responses: &RouteResponses, forwarded: &str) -> Option<Check> {
    let latest = responses.latest()?;
    let status = latest.status;
    let errors = responses.server_errors();
    let abandoned = responses.abandoned();
    let answered = responses.count() - abandoned;

    let mut facts = Vec::new();
    if abandoned > 0 {
        facts.push(format!(
            "clients abandoned {abandoned} of {} requests before a response",
            responses.count()
        ));
    }
    if answered > 0 {
        facts.push(format!(
            "{errors} of {answered} responses were server errors; the latest had the status {status}"
        ));
    }
    let text = format!("in the last minute, {}", facts.join("; "));

    // Browsers abandon some requests. If clients abandon most, the backend may be hanging.
    let still_abandoned = responses.outcomes.iter().find(|outcome| {
        outcome.origin == Origin::Abandoned && outcome.age_ms <= latest.age_ms.saturating_add(RECOVERY_MS)
    });
    let status = match still_abandoned {
        _ if status >= 500 => status,
        Some(outcome) if abandoned > answered => outcome.status,
        _ => return Some(check_rejections(responses, text, forwarded)),
    };

    let error = latest.error.as_ref().map(|error| format!(" ({error})"));
    let reason: Reason = reason!(RecentErrors, { status }, "{text}{}", error.unwrap_or_default());
    let hint = latest
        .advice()
        .unwrap_or("--probe sends a new request; svcnet ingress log shows client requests");
    Some(Check::unchecked(Stage::Traffic, reason.hint(hint)))
}

/// Doubts a route whose requests the ingress rejects, or whose backend rejects or redirects them.
fn check_rejections(responses: &RouteResponses, summary: String, forwarded: &str) -> Check {
    let has_success = responses.outcomes.iter().any(|outcome| outcome.status < 300);
    let rejection = responses
        .outcomes
        .iter()
        .filter(|outcome| match (outcome.origin, outcome.status) {
            // These limits affect only some requests.
            (Origin::Configured, 413 | 429) => true,
            (_, 300..400) => !has_success && outcome.count >= LOOP_REDIRECTS_MIN,
            // Clients of an API start without credentials.
            (Origin::Backend, 401) => false,
            (_, 400..500) => {
                !has_success
                    || (responses.latest() == Some(*outcome) && outcome.count > responses.count() / 2)
            }
            // One of several endpoints, or a canary, may be broken.
            (Origin::Backend, 500..) => outcome.count >= responses.count().div_ceil(10),
            _ => false,
        })
        .filter_map(|outcome| Some((outcome, outcome.advice()?)))
        .min_by_key(|(outcome, _)| outcome.age_ms);
    let Some((
        Outcome {
            status,
            origin,
            count,
            ..
        },
        advice,
    )) = rejection
    else {
        return Check::ok(Stage::Traffic, summary);
    };

    let mut text = format!(
        "in the last minute, {count} of {} requests got the status {status}",
        responses.count()
    );
    if *origin == Origin::Backend {
        text += " from the backend";
        if *status < 500 && !forwarded.is_empty() {
            text += &format!("; {forwarded}");
        }
    }
    Check::unchecked(
        Stage::Traffic,
        reason!(RecentErrors, { status }, "{text}").hint(advice),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn own_error(origin: &str, age_ms: u64) -> Option<String> {
        let outcome =
            json!({"status": 500, "origin": origin, "count": 1, "ageMs": age_ms, "error": "refused"});
        let responses = serde_json::from_value(json!({"outcomes": [outcome]})).unwrap();
        let traffic = Traffic {
            responses,
            ..Traffic::default()
        };
        let outcome = traffic.outcome_within(500, Duration::from_secs(2))?;
        outcome.error.clone().filter(|_| outcome.is_failure())
    }

    fn check_with_abandoned(count: u64, age_ms: u64) -> Check {
        let outcomes = json!([
            {"status": 200, "origin": "backend", "count": 5, "ageMs": 900},
            {"status": 499, "origin": "abandoned", "count": count, "ageMs": age_ms},
        ]);
        check_responses(
            &serde_json::from_value(json!({"outcomes": outcomes})).unwrap(),
            "",
        )
        .unwrap()
    }

    #[test]
    fn only_redirects_that_no_request_follows_suggest_a_loop() {
        for (redirects, successes, is_loop) in [(21, 1, true), (21, 21, false), (3, 0, false)] {
            let outcomes = json!([
                {"status": 200, "origin": "backend", "count": successes, "ageMs": 0},
                {"status": 308, "origin": "configured", "count": redirects, "ageMs": 0},
            ]);
            let responses = serde_json::from_value(json!({"outcomes": outcomes})).unwrap();
            let traffic = Traffic {
                responses,
                ..Traffic::default()
            };
            assert_eq!(traffic.offloaded_failure().is_some(), is_loop);
        }
    }

    #[test]
    fn a_missing_icon_or_a_scanner_casts_no_doubt() {
        let outcomes = json!([
            {"status": 200, "origin": "backend", "count": 1, "ageMs": 900},
            {"status": 404, "origin": "backend", "count": 1, "ageMs": 10},
        ]);
        let responses = serde_json::from_value(json!({"outcomes": outcomes})).unwrap();
        assert_eq!(check_responses(&responses, "").unwrap().doubt, None);

        for (client, counts) in [("198.51.100.1", false), ("192.168.1.2", true)] {
            let incident = json!({"subject": {"client": client}, "cause": "", "remedy": "", "isTlsOffloaded": false, "ageMs": 0});
            let mut traffic = Traffic::default();
            traffic.set_incidents(vec![serde_json::from_value(incident).unwrap()], is_private);
            assert_eq!(traffic.has_incidents(), counts);
        }
    }

    #[test]
    fn a_route_is_unchecked_if_clients_abandon_most_requests() {
        assert!(check_with_abandoned(1, 10).doubt.is_none());
        // The backend has recovered.
        assert!(check_with_abandoned(95, 7000).doubt.is_none());
        // One of its endpoints responds.
        assert!(check_with_abandoned(95, 910).doubt.is_some());

        let check = check_with_abandoned(95, 10);
        assert!(check.doubt.is_some());
        assert!(
            check
                .text
                .contains("abandoned 95 of 100 requests before a response; 0 of 5 responses")
        );
    }

    #[test]
    fn rejected_requests_prevent_the_verdict_works() {
        let hint = |outcomes: &[(u16, &str)]| {
            let outcomes = outcomes
                .iter()
                .map(|(status, origin)| json!({"status": status, "origin": origin, "count": 1, "ageMs": 0}));
            let responses = serde_json::from_value(json!({"outcomes": Vec::from_iter(outcomes)})).unwrap();
            check_responses(&responses, "").unwrap().doubt?.hint
        };

        assert!(
            hint(&[(200, "backend"), (413, "configured")])
                .unwrap()
                .contains("proxy-body-size")
        );
        assert!(hint(&[(404, "backend")]).unwrap().contains("rewrite-target"));
        assert_eq!(hint(&[(200, "backend"), (404, "backend")]), None);
        assert!(
            hint(&[(200, "backend"), (500, "backend")])
                .unwrap()
                .contains("application")
        );
        assert_eq!(hint(&[(302, "backend"), (401, "configured")]), None);
    }

    #[test]
    fn only_a_new_500_of_the_ingress_fails_a_probe() {
        assert_eq!(own_error("externalAuth", 10).as_deref(), Some("refused"));
        assert_eq!(own_error("externalAuth", 30_000), None);
        assert_eq!(own_error("backend", 10), None);
    }
}
