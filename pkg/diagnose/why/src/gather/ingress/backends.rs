//! The ingress's connections to the endpoints of a backend, and the responses that it has recently sent.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::join_all;
use svcnet_agent_api::NoParameters;
use svcnet_api::read::pod;
use svcnet_ingress::explain::Resolution;
use svcnet_ingress::responses::{RESPONSES, RecentResponses, RouteResponses};
use svcnet_proxy::Protocol;

use crate::check::{Check, Stage};
use crate::cluster::{Cluster, key, name};
use crate::confirm::journey_checks;
use crate::explain::{BrokenEndpoint, Endpoint, Outcome};
use crate::gather::inquiry::{Inquiry, unasked};
use crate::gather::itineraries::{ENDPOINTS_MAX, relayed};
use crate::gather::url::Policies;
use crate::journey::Journey;
use crate::reason::{Reason, count, reason};
use crate::report::Report;

/// The maximum number of working paths to list.
const LISTED_MAX: usize = 3;

impl Inquiry<'_> {
    /// Continues a report whose endpoints are the ingresses of nodes.
    pub(super) async fn backends(&self, cluster: &Cluster, resolution: &Resolution, report: &mut Report) {
        let Outcome::Reaches {
            endpoints: ingresses,
            broken,
            ..
        } = report.outcome.clone()
        else {
            return;
        };
        let nodes: BTreeSet<&str> = ingresses
            .iter()
            .filter_map(|ingress| ingress.node.as_deref())
            .collect();
        let policies = Policies::of(&cluster.namespaces, &cluster.pods, &cluster.policies);
        let is_allowed = |at: &&SocketAddr| {
            policies
                .as_ref()
                .and_then(|policies| policies.denied(**at))
                .is_none()
        };
        let endpoints = resolution.endpoints.iter().filter(is_allowed);
        let endpoints: Vec<Endpoint> = endpoints.map(|at| endpoint(cluster, *at)).collect();

        let pairs = nodes
            .iter()
            .flat_map(|node| endpoints.iter().map(move |endpoint| (*node, endpoint)));
        let pairs: Vec<(&str, &Endpoint)> = pairs.take(ENDPOINTS_MAX).collect();
        let journeys = join_all(
            pairs
                .iter()
                .map(|(node, endpoint)| self.to_backend(cluster, node, endpoint)),
        );
        let (journeys, traffic) = tokio::join!(journeys, self.traffic(&nodes, resolution));

        let mut lost = Vec::new();
        for (index, ((node, endpoint), journey)) in pairs.iter().zip(&journeys).enumerate() {
            let mut checks =
                journey_checks(journey, &endpoint.to_string(), [Stage::Backend, Stage::Response]);
            let is_plain = journey.end.is_none() && checks.iter().all(|check| check.doubt.is_none());
            checks.retain(|check| (index < LISTED_MAX || !is_plain) && !report.checks.contains(check));
            report.checks.append(&mut checks);
            lost.extend(journey.loss().map(|reason| (*node, *endpoint, reason)));
        }
        let unchecked = match nodes.len() * endpoints.len() - pairs.len() {
            _ if nodes.is_empty() => Some("the address does not route to the ingress of a node".to_string()),
            _ if endpoints.is_empty() => Some("the path to an ExternalName is not simulated".to_string()),
            0 => resolution
                .has_other_backends
                .then(|| "the route's other backends are not checked".to_string()),
            more => Some(format!(
                "no packet was simulated along {}",
                count(more, "more path")
            )),
        };
        report
            .checks
            .extend(unchecked.map(|text| Check::unseen(Stage::Backend, text)));
        report.checks.extend(traffic);

        report.outcome = outcome(resolution, nodes.len(), &endpoints, &lost, broken);
    }

    async fn to_backend(&self, cluster: &Cluster, node: &str, endpoint: &Endpoint) -> Journey {
        let mut itinerary = relayed(cluster, node, endpoint, Protocol::Tcp);
        let (mut journey, _) = self.follow(cluster, itinerary.clone()).await;
        let Some(end) = journey
            .end
            .as_mut()
            .filter(|end| end.is_lost && end.reason.kind == "Dropped")
        else {
            return journey;
        };

        itinerary.options.is_established = true;
        if self.follow(cluster, itinerary).await.0.loss().is_none() {
            end.reason.text += "; connections that the ingress has kept open still work";
            end.reason = end.reason.clone().suspected();
        }
        journey
    }

    /// The recent responses of the ingresses for the route. A successful query also shows that they are
    /// running.
    async fn traffic(&self, nodes: &BTreeSet<&str>, resolution: &Resolution) -> Vec<Check> {
        let asked = nodes.iter().take(ENDPOINTS_MAX);
        let answers =
            join_all(asked.map(|node| self.post::<RecentResponses>(node, RESPONSES, &NoParameters {}))).await;
        let (mut checks, mut sum) = (Vec::new(), RouteResponses::default());
        for (node, answer) in nodes.iter().zip(answers) {
            match answer {
                Err(error) => checks.push(Check::doubt(Stage::Traffic, unasked(node, &error))),
                Ok(recent) => recent
                    .routes
                    .iter()
                    .filter(|row| is_of(row, resolution))
                    .for_each(|row| sum.add(row)),
            }
        }

        let Some(latest) = sum.latest() else {
            return checks;
        };
        let (all, errors, status) = (sum.count(), sum.server_errors(), latest.status);
        let text = format!(
            "in the last minute, {errors} of {all} responses were server errors; the latest had the status {status}"
        );
        checks.push(if status < 500 {
            Check::ok(Stage::Traffic, text)
        } else {
            let error = latest.error.as_ref().map(|error| format!(" ({error})"));
            let reason: Reason = reason!("RecentErrors", { status }, "{text}{}", error.unwrap_or_default());
            Check::doubt(
                Stage::Traffic,
                reason.hint("--probe sends a new request; svcnet ingress log shows client requests"),
            )
        });
        checks
    }
}

/// `lost` has the failed paths from the ingresses of `nodes` nodes to the endpoints, and `broken` the
/// ingresses that the client does not reach.
fn outcome(
    resolution: &Resolution,
    nodes: usize,
    endpoints: &[Endpoint],
    lost: &[(&str, &Endpoint, &Reason)],
    mut broken: Vec<BrokenEndpoint>,
) -> Outcome {
    // The ingress retries a request with another endpoint, so only a node that reaches none certainly fails.
    let is_cut_off = |node: &str| {
        let certain = lost
            .iter()
            .filter(|(from, _, reason)| *from == node && !reason.is_suspected());
        certain.count() == endpoints.len() && !resolution.has_other_backends
    };
    for (node, endpoint, reason) in lost {
        let reason = (*reason).clone();
        let reason = if is_cut_off(node) {
            reason
        } else {
            reason.suspected()
        };
        if !broken.iter().any(|known| known.reason == reason) {
            let endpoint = (*endpoint).clone();
            broken.push(BrokenEndpoint { endpoint, reason });
        }
    }
    let is_reached = |endpoint: &&Endpoint| lost.iter().filter(|(_, to, _)| to == endpoint).count() < nodes;
    let reached: Vec<Endpoint> = endpoints.iter().filter(is_reached).cloned().collect();
    match (
        broken.iter().min_by_key(|broken| broken.reason.is_suspected()),
        &reached[..],
    ) {
        (Some(first), []) => Outcome::NotReached(first.reason.clone()),
        (None, []) => Outcome::Leads("a backend outside the cluster".to_string()),
        _ => Outcome::Reaches {
            endpoints: reached,
            broken,
            stale: Vec::new(),
        },
    }
}

fn is_of(row: &RouteResponses, resolution: &Resolution) -> bool {
    let route = &row.route;
    resolution.route.as_ref().is_some_and(|(key, host, path)| {
        (&*key.namespace, &*key.name, host, path)
            == (&*route.namespace, &*route.name, &route.host, &route.path)
    })
}

fn endpoint(cluster: &Cluster, at: SocketAddr) -> Endpoint {
    let pod = cluster.pod_at(at.ip());
    let host = || Some(name(&cluster.node_at(at.ip())?.metadata));
    Endpoint {
        at,
        pod: pod.map(|pod| key(&pod.metadata)),
        node: pod.and_then(pod::node_name).or_else(host).map(str::to_string),
    }
}
