//! The kernel state for this client: session affinity, open connections, and the source address that
//! endpoints see.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::json;
use svcnet_proxy::Protocol;
use svcnet_sort::CompactSort as _;

use super::{Confirmer, hop_of, not_programmed};
use crate::check::{Check, Stage};
use crate::cluster::key;
use crate::explain::Outcome;
use crate::observations::Observations;
use crate::pod_problem::pod_problem;
use crate::reason::{Reason, count, reason};
use crate::trace::{ClientAddress, ConnectionPath, Origin};

/// The maximum number of connections to list individually.
const CONNECTIONS_MAX: usize = 3;

impl Confirmer<'_> {
    /// The index of the only endpoint for new connections of this client, if session affinity determines one.
    pub(super) fn affinity(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Result<Option<usize>, Reason> {
        let Some((frontend, at)) = connection.frontend.as_ref().zip(seen.affinity) else {
            return Ok(None);
        };
        let Some(seconds) = frontend.affinity_seconds else {
            return Ok(None);
        };
        let address = origin.and_then(|origin| origin.address(connection.to.is_ipv6()));
        let client = seen.own_source.or(address);
        let client = client.map_or_else(|| "the client".to_string(), |ip| ip.to_string());
        if let Some(index) = connection.endpoints.iter().position(|endpoint| endpoint.at == at) {
            let endpoint = &connection.endpoints[index];
            let text = format!("{client} keeps using {endpoint} until {seconds} s after its last connection");
            self.checks.push(Check::ok(Stage::Affinity, text));
            return Ok(Some(index));
        }
        if let Some((endpoint, why)) = connection.dead.iter().find(|(endpoint, _)| endpoint.at == at) {
            let mut reason = reason!(
                "AffinityToBrokenEndpoint",
                {client, endpoint: at, seconds, why: why.text},
                "session affinity keeps {client} on {endpoint}: {why}"
            );
            reason.hint.clone_from(&why.hint);
            return Err(reason);
        }
        let service = service_of(&frontend.name);
        let state = self.state_of(service, at);
        let text = format!("session affinity of the Service {service} still sends {client} to {at}, {state}");
        let details = json!({"client": client, "service": service, "endpoint": at, "state": state});
        Err(not_programmed("StaleAffinity", text, details, seen))
    }

    /// Adds the client's open connections that do not go to an endpoint of the Service.
    pub(super) fn with_stale_connections(
        &mut self,
        outcome: Outcome,
        connection: &ConnectionPath,
        seen: &Observations,
    ) -> Outcome {
        let Outcome::Reaches {
            endpoints,
            broken,
            mut stale,
        } = outcome
        else {
            return outcome;
        };
        for reason in self.stale_connections(connection, seen) {
            self.checks.push(Check::no(Stage::Now, &reason));
            stale.push(reason);
        }
        Outcome::Reaches {
            endpoints,
            broken,
            stale,
        }
    }

    /// Notes the client's connections that bypass the rules.
    pub(super) fn cached_connections(&mut self) {
        let node = self.node;
        let cached = match self.journeys.and_then(|journeys| journeys.cached.as_ref()) {
            Some(Ok(cached)) => cached,
            Some(Err(error)) => {
                let text =
                    format!("the connections that the fast path of {node} caches are unknown: {error}");
                // The cache changes no outcome, so the verdict is not in doubt.
                return self.checks.push(Check {
                    doubt: None,
                    ..Check::unseen(Stage::Now, text)
                });
            }
            None => return,
        };
        let Some(first) = cached.first() else { return };
        let which = match cached.len() {
            1 => format!("the open connection from {first}"),
            more => format!("{} from {first} and others", count(more, "open connection")),
        };
        let text = format!("the fast path of {node} caches {which}; netfilter does not see cached packets");
        self.checks.push(Check::ok(Stage::Now, text));
    }

    fn stale_connections(&self, connection: &ConnectionPath, seen: &Observations) -> Vec<Reason> {
        let Some(frontend) = &connection.frontend else {
            return Vec::new();
        };
        let service = service_of(&frontend.name);
        let protocol = connection.protocol;
        let mut by_endpoint: BTreeMap<SocketAddr, Vec<SocketAddr>> = BTreeMap::new();
        for (client, at) in seen
            .connections
            .iter()
            .filter(|(_, at)| !connection.may_lead_to(*at))
        {
            by_endpoint.entry(*at).or_default().push(*client);
        }
        let stale = by_endpoint.into_iter().map(|(at, clients)| {
            let first = clients[0];
            let (which, verb) = match clients.len() {
                1 => (format!("the open connection from {first}"), "goes"),
                more => (
                    format!("{} from {} and others", count(more, "open connection"), first),
                    "go",
                ),
            };
            let state = if at == connection.to {
                "which is not an endpoint: the connection was opened while the Service had no endpoints"
                    .to_string()
            } else {
                self.state_of(service, at)
            };
            let reason = reason!(
                "StaleConnection",
                {service, clients, endpoint: at, state},
                "{which} {verb} to {at}, {state}"
            );
            reason.hint(match protocol {
                Protocol::Tcp => {
                    "restart or reconnect the client: only new connections use another endpoint".to_string()
                }
                _ => format!(
                    "delete it: conntrack -D -p {protocol} -s {} --sport {} -d {}",
                    first.ip(),
                    first.port(),
                    connection.to.ip()
                ),
            })
        });
        stale.collect()
    }

    /// What the API knows about an address that is not an endpoint for this client, as a relative clause.
    fn state_of(&self, service: &str, at: SocketAddr) -> String {
        let Some(pod) = self.cluster.pod_at(at.ip()) else {
            return "which no longer belongs to a pod".to_string();
        };
        let pod_name = key(&pod.metadata);
        match pod_problem(self.cluster, pod, "which") {
            Some(why) => format!("the pod {pod_name}, {why}"),
            None => format!("the pod {pod_name}, which is not an endpoint of {service}"),
        }
    }

    pub(super) fn describe_source(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: Option<&Observations>,
    ) {
        let (Some(origin), Some(first)) = (origin, connection.endpoints.first()) else {
            return;
        };
        if let Some(text) = self.simulated_source(connection) {
            self.checks.push(Check::ok(Stage::Seen, text));
            return;
        }
        let v6 = connection.to.is_ipv6();
        let own = seen.and_then(|seen| seen.own_source);
        let as_pod = own.is_some_and(|ip| self.cluster.is_of_pods(ip));
        let mut kept = Vec::new();
        let mut replaced: Vec<IpAddr> = Vec::new();
        for (index, endpoint) in connection.endpoints.iter().enumerate() {
            match connection.seen_as(origin, endpoint, |ip| self.cluster.is_of_pods(ip)) {
                // Connections of a node to Services have a source address from its pod network, if it has
                // one.
                ClientAddress::Node if as_pod && !connection.arrives => replaced.extend(own),
                ClientAddress::Node => {
                    let hop = seen.and_then(|seen| seen.paths.get(index)).and_then(hop_of);
                    replaced.extend(hop.and_then(|hop| hop.source));
                    if hop.is_none() {
                        kept.push(ClientAddress::Node);
                    }
                }
                ClientAddress::Itself => kept.push(ClientAddress::Itself),
            }
        }
        replaced.compact_sort();
        replaced.dedup();
        let whose = if connection.endpoints.len() == 1 {
            first.to_string()
        } else {
            "the endpoint".to_string()
        };
        let source = match origin {
            Origin::Node { .. } if connection.frontend.is_none() => own.or_else(|| origin.address(v6)),
            _ => origin.address(v6),
        };
        let client = match source {
            Some(ip) => format!("{ip}, the client's own address"),
            None => "the client's own address".to_string(),
        };
        let node = connection.node.as_deref().or(seen.map(|seen| seen.node.as_str()));
        let node = node.unwrap_or("the node");
        let listed: Vec<String> = replaced.iter().map(ToString::to_string).collect();
        let text = match (kept.contains(&ClientAddress::Itself), listed.is_empty()) {
            (true, true) => format!("{whose} sees {client}"),
            (true, false) => format!(
                "the endpoint sees {client}; the client itself as {} of {node}",
                listed.join(" or ")
            ),
            (false, true) => {
                format!("{whose} sees an address of {node}, so that replies take the same path")
            }
            (false, false) => format!(
                "{whose} sees {}, an address of {node}, so that replies take the same path",
                listed.join(" or ")
            ),
        };
        self.checks.push(Check::ok(Stage::Seen, text).inferred());
    }

    pub(super) fn connections(&mut self, seen: &Observations) {
        if seen.connections.is_empty() {
            return;
        }
        let told: Vec<String> = seen
            .connections
            .iter()
            .take(CONNECTIONS_MAX)
            .map(|(client, endpoint)| format!("{client} to {endpoint}"))
            .collect();
        let mut text = format!(
            "{}: {}",
            count(seen.connections.len(), "live connection"),
            told.join(", ")
        );
        if seen.connections.len() > CONNECTIONS_MAX {
            text += ", …";
        }
        self.checks.push(Check::ok(Stage::Now, text));
    }
}

/// Explains a failure that session affinity causes: the client is pinned to the endpoint with this index,
/// although the Service has others.
pub(super) fn blame_affinity(
    outcome: Outcome,
    connection: &ConnectionPath,
    index: usize,
    origin: Option<&Origin>,
    seen: &Observations,
) -> Outcome {
    let (Outcome::NotReached(why), Some(frontend), 2..) =
        (&outcome, &connection.frontend, connection.endpoints.len())
    else {
        return outcome;
    };
    let (endpoint, seconds) = (&connection.endpoints[index], frontend.affinity_seconds);
    let client = seen
        .own_source
        .or_else(|| origin?.address(connection.to.is_ipv6()));
    let client = client.map_or_else(|| "the client".to_string(), |ip| ip.to_string());
    let mut reason = reason!(
        "AffinityToBrokenEndpoint",
        {client, endpoint: endpoint.at, seconds, why: why.text},
        "session affinity keeps {client} on {endpoint}: {why}"
    );
    reason.hint.clone_from(&why.hint);
    Outcome::NotReached(if why.is_suspected() {
        reason.suspected()
    } else {
        reason
    })
}

/// Detects asymmetric routing to a client behind a router: replies leave through a different link than
/// requests arrive on, and routers and firewalls on that path do not know the connection.
pub(super) fn reply_lost(
    connection: &ConnectionPath,
    origin: Option<&Origin>,
    seen: &Observations,
) -> Option<Reason> {
    let client = origin?.address(connection.to.is_ipv6())?;
    let reply = seen.reply.as_ref()?;
    let (arrives, leaves, gateway) = (&reply.arrives_on, &reply.leaves_through, reply.gateway?);
    if arrives == leaves {
        return None;
    }
    let (node, to) = (&seen.node, connection.to.ip());
    let reason = reason!(
        "ReplyLeavesElsewhere",
        {client, to, node, arrives, leaves, gateway},
        "requests for {to} arrive on {arrives}, but {node} sends the replies to {client} through {leaves} \
            (gateway {gateway}), where routers may drop them"
    );
    Some(reason.hint(format!(
        "add a separate default route for {arrives} on {node}, which svcnet uses for such replies: ip \
         route add default via ROUTER dev {arrives} metric 1000"
    )))
}

/// `namespace/name`, without the port in the name of a frontend.
fn service_of(frontend: &str) -> &str {
    frontend.split(':').next().unwrap_or(frontend)
}
