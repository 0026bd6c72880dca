//! The kernel state for this client: session affinity, open connections, and the source address that
//! endpoints see.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::json;
use svcnet_proxy::Protocol;

use super::{Evaluator, not_programmed};
use crate::check::{Check, Stage};
use crate::cluster::key_of;
use crate::explain::Outcome;
use crate::observations::Observations;
use crate::pod_problem::pod_problem;
use crate::reason::{Reason, ReasonKind, count, reason};
use crate::trace::{ClientAddress, ConnectionPath, Origin};

/// The maximum number of connections to list individually.
const CONNECTIONS_MAX: usize = 3;

impl Evaluator<'_> {
    /// The index of the only endpoint for new connections of this client, if session affinity determines one.
    pub(super) fn check_affinity(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        observed: &Observations,
    ) -> Result<Option<usize>, Reason> {
        let Some(frontend) = &connection.frontend else {
            return Ok(None);
        };
        let Some(at) = observed.affinity else {
            return Ok(None);
        };
        let Some(seconds) = frontend.affinity_seconds else {
            return Ok(None);
        };

        let client = client_text(connection, origin, observed);
        if let Some(index) = connection.endpoints.iter().position(|endpoint| endpoint.at == at) {
            let endpoint = &connection.endpoints[index];
            let text = format!("{client} keeps using {endpoint} until {seconds} s after its last connection");
            self.checks.push(Check::ok(Stage::Affinity, text));
            return Ok(Some(index));
        }

        if let Some((endpoint, why)) = connection.dead.iter().find(|(endpoint, _)| endpoint.at == at) {
            let mut reason = reason!(
                AffinityToBrokenEndpoint,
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
        Err(not_programmed(ReasonKind::StaleAffinity, text, details, observed))
    }

    /// Adds the client's open connections that do not go to an endpoint of the Service.
    pub(super) fn with_stale_connections(
        &mut self,
        outcome: Outcome,
        connection: &ConnectionPath,
        observed: &Observations,
    ) -> Outcome {
        let Outcome::Reaches {
            endpoints,
            broken,
            mut stale,
        } = outcome
        else {
            return outcome;
        };

        for reason in self.stale_connections(connection, observed) {
            self.checks.push(Check::failed(Stage::Now, &reason));
            stale.push(reason);
        }

        Outcome::Reaches {
            endpoints,
            broken,
            stale,
        }
    }

    /// Notes the client's connections that bypass the rules.
    pub(super) fn list_cached_connections(&mut self, node: &str) {
        let cached = match self.evidence.and_then(|evidence| evidence.cached.as_ref()) {
            Some(Ok(cached)) => cached,
            Some(Err(error)) => {
                let text =
                    format!("the connections that the fast path of {node} caches are unknown: {error}");
                // The cache changes no outcome, so the verdict stays verified.
                self.checks.push(Check {
                    doubt: None,
                    ..Check::not_checked(Stage::Now, text)
                });
                return;
            }
            None => return,
        };
        let Some(first) = cached.first() else { return };

        let connections = open_connections_text(*first, cached.len());
        let text =
            format!("the fast path of {node} caches {connections}; netfilter does not see cached packets");
        self.checks.push(Check::ok(Stage::Now, text));
    }

    fn stale_connections(&self, connection: &ConnectionPath, observed: &Observations) -> Vec<Reason> {
        let Some(frontend) = &connection.frontend else {
            return Vec::new();
        };

        let service = service_of(&frontend.name);
        let protocol = connection.protocol;
        let mut by_endpoint: BTreeMap<SocketAddr, Vec<SocketAddr>> = BTreeMap::new();
        for (client, at) in &observed.connections {
            if !connection.may_route_to(*at) {
                by_endpoint.entry(*at).or_default().push(*client);
            }
        }

        let mut stale = Vec::new();
        for (at, clients) in by_endpoint {
            let first = clients[0];
            let connections = open_connections_text(first, clients.len());
            let verb = if clients.len() == 1 { "goes" } else { "go" };
            let state = if at == connection.to {
                "which is not an endpoint: the connection was opened while the Service had no endpoints"
                    .to_string()
            } else {
                self.state_of(service, at)
            };

            let hint = match protocol {
                Protocol::Tcp => {
                    "restart or reconnect the client: only new connections use another endpoint".to_string()
                }
                _ => format!(
                    "delete it: conntrack -D -p {protocol} -s {} --sport {} -d {}",
                    first.ip(),
                    first.port(),
                    connection.to.ip()
                ),
            };

            let reason = reason!(
                StaleConnection,
                {service, clients, endpoint: at, state},
                "{connections} {verb} to {at}, {state}"
            );
            stale.push(reason.hint(hint));
        }

        stale
    }

    /// Describes an address that is not an endpoint for this client, as a relative clause.
    fn state_of(&self, service: &str, at: SocketAddr) -> String {
        let Some(pod) = self.cluster.pod_at(at.ip()) else {
            return "which no longer belongs to a pod".to_string();
        };
        let pod_name = key_of(&pod.metadata);
        match pod_problem(self.cluster, pod, "which") {
            Some(why) => format!("the pod {pod_name}, {why}"),
            None => format!("the pod {pod_name}, which is not an endpoint of {service}"),
        }
    }

    pub(super) fn describe_source(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        observed: Option<&Observations>,
    ) {
        let Some(origin) = origin else { return };
        let Some(first) = connection.endpoints.first() else {
            return;
        };
        if let Some(text) = self.simulated_source(connection) {
            self.checks.push(Check::ok(Stage::Seen, text));
            return;
        }

        let v6 = connection.to.is_ipv6();
        let node_source = observed.and_then(|observed| observed.own_source);
        let pod_network_source = node_source.filter(|ip| self.cluster.is_in_pod_network(*ip));
        let mut is_preserved = false;
        let mut translated: Vec<IpAddr> = Vec::new();

        for (index, endpoint) in connection.endpoints.iter().enumerate() {
            match connection.seen_as(origin, endpoint, |ip| self.cluster.is_in_pod_network(ip)) {
                // Connections of a node to Services have a source address from its pod network, if it has
                // one.
                ClientAddress::Node if pod_network_source.is_some() && !connection.arrives => {
                    translated.extend(pod_network_source);
                }
                ClientAddress::Node => {
                    let hop = observed
                        .and_then(|observed| observed.paths.get(index))
                        .and_then(|path| path.route.hop());
                    if let Some(source) = hop.and_then(|hop| hop.source) {
                        translated.push(source);
                    }
                }
                ClientAddress::Itself => is_preserved = true,
            }
        }

        translated.sort();
        translated.dedup();

        let server = if connection.endpoints.len() == 1 {
            first.to_string()
        } else {
            "the endpoint".to_string()
        };

        let source = match origin {
            Origin::Node { .. } if connection.frontend.is_none() => {
                node_source.or_else(|| origin.address(v6))
            }
            _ => origin.address(v6),
        };
        let client = match source {
            Some(ip) => format!("{ip}, the client's own address"),
            None => "the client's own address".to_string(),
        };

        let node = connection
            .node
            .as_deref()
            .or(observed.map(|observed| observed.node.as_str()))
            .unwrap_or("the node");
        let listed: Vec<String> = translated.iter().map(ToString::to_string).collect();

        let text = match (is_preserved, listed.is_empty()) {
            (true, true) => format!("{server} sees {client}"),
            (true, false) => format!(
                "the endpoint sees {client}; the client itself as {} of {node}",
                listed.join(" or ")
            ),
            (false, true) => {
                format!("{server} sees an address of {node}, so that replies take the same path")
            }
            (false, false) => format!(
                "{server} sees {}, an address of {node}, so that replies take the same path",
                listed.join(" or ")
            ),
        };
        self.checks.push(Check::ok(Stage::Seen, text).inferred());
    }

    pub(super) fn list_connections(&mut self, observed: &Observations) {
        if observed.connections.is_empty() {
            return;
        }

        let listed: Vec<String> = observed
            .connections
            .iter()
            .take(CONNECTIONS_MAX)
            .map(|(client, endpoint)| format!("{client} to {endpoint}"))
            .collect();
        let mut text = format!(
            "{}: {}",
            count(observed.connections.len(), "live connection"),
            listed.join(", ")
        );
        if observed.connections.len() > CONNECTIONS_MAX {
            text += ", …";
        }

        self.checks.push(Check::ok(Stage::Now, text));
    }
}

/// Explains a failure that session affinity causes: the client is pinned to the endpoint with this index,
/// although the Service has others.
pub(super) fn attribute_to_affinity(
    outcome: Outcome,
    connection: &ConnectionPath,
    index: usize,
    origin: Option<&Origin>,
    observed: &Observations,
) -> Outcome {
    let Outcome::NotReached(why) = &outcome else {
        return outcome;
    };
    let Some(frontend) = &connection.frontend else {
        return outcome;
    };
    if connection.endpoints.len() < 2 {
        return outcome;
    }

    let endpoint = &connection.endpoints[index];
    let seconds = frontend.affinity_seconds;
    let client = client_text(connection, origin, observed);
    let mut reason = reason!(
        AffinityToBrokenEndpoint,
        {client, endpoint: endpoint.at, seconds, why: why.text},
        "session affinity keeps {client} on {endpoint}: {why}"
    );
    reason.hint.clone_from(&why.hint);
    Outcome::NotReached(reason.mark_suspected_if(why.is_suspected()))
}

/// The client's address, for messages.
fn client_text(connection: &ConnectionPath, origin: Option<&Origin>, observed: &Observations) -> String {
    let address = observed
        .own_source
        .or_else(|| origin?.address(connection.to.is_ipv6()));
    address.map_or_else(|| "the client".to_string(), |ip| ip.to_string())
}

fn open_connections_text(first: SocketAddr, total: usize) -> String {
    match total {
        1 => format!("the open connection from {first}"),
        _ => format!("{} from {first} and others", count(total, "open connection")),
    }
}

/// Detects asymmetric routing to a client on another network: replies leave through a different link than
/// requests arrive on, and routers and firewalls on that path do not know the connection.
pub(super) fn asymmetric_reply(
    connection: &ConnectionPath,
    origin: Option<&Origin>,
    observed: &Observations,
) -> Option<Reason> {
    let client = origin?.address(connection.to.is_ipv6())?;
    let reply = observed.reply.as_ref()?;
    if reply.gateway.is_none() || reply.arrives_on == reply.leaves_through {
        return None;
    }

    Some(reply.asymmetry_reason(
        &observed.node,
        client,
        connection.to.ip(),
        "a separate default route",
    ))
}

/// The `namespace/name` of the Service, from a frontend name of the form `namespace/name:port`.
fn service_of(frontend: &str) -> &str {
    frontend.split(':').next().unwrap_or(frontend)
}
