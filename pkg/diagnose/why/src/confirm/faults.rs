//! Detects endpoints that do not respond, according to the agent's probes or because no process listens.

use serde_json::json;
use svcnet_readiness::{Fault, ProbeTarget};

use super::{Evaluator, is_broken};
use crate::check::{Check, Stage};
use crate::explain::{BrokenEndpoint, Endpoint};
use crate::observations::Observations;
use crate::reason::{Reason, ReasonKind, list, reason};
use crate::trace::{ConnectionPath, Origin};
use crate::underlay::unknown_sender_hint;

impl Evaluator<'_> {
    /// Why pods of this node do not reach Services, according to the agent's probes.
    pub(super) fn service_fault(
        &self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        observed: &Observations,
    ) -> Option<Reason> {
        if !matches!(origin, Some(Origin::Pod { node, .. }) if *node == observed.node) {
            return None;
        }

        let fault = observed.faults.iter().find(|fault| {
            fault.subjects.iter().any(|subject| match subject {
                ProbeTarget::Service { .. } => connection.frontend.is_some(),
                ProbeTarget::Dns { server } => connection.to.ip() == *server,
                ProbeTarget::Peer { .. } => false,
            })
        })?;
        Some(pod_network_reason(fault))
    }

    /// Adds endpoints on nodes that do not respond to the agent's probes, except the one that a connection
    /// has just reached.
    pub(super) fn check_node_probes(
        &mut self,
        connection: &ConnectionPath,
        observed: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        for endpoint in &connection.endpoints {
            if observed.has_reached(endpoint.at) || is_broken(broken, endpoint) {
                continue;
            }

            let Some(fault) = observed
                .faults
                .iter()
                .find(|fault| affects_node_of(fault, endpoint))
            else {
                continue;
            };

            // A fault whose cause is a rule or route of this node does not apply to a packet that has passed
            // them.
            let round_trip = self
                .round_trip(endpoint)
                .filter(|round_trip| round_trip.end.is_none());
            // The simulation cannot see a router that translates the tunnel's source.
            let nat_hint = unknown_sender_hint(fault);
            if fault.cause.is_some() && round_trip.is_some() && nat_hint.is_none() {
                continue;
            }

            let mut reason = pod_network_reason(fault);
            if let Some(hint) = nat_hint {
                reason = reason.hint(hint);
            } else if round_trip
                .is_some_and(|trip| trip.request.unchecked.is_empty() && trip.reply.unchecked.is_empty())
            {
                reason = reason.hint(
                    "both hosts pass this connection, so check the network between them, in both directions: by \
                     default, VXLAN needs UDP port 8472, WireGuard 51820, and direct routes need pod addresses",
                );
            }
            if fault.cause.is_none() && observed.wireguard.is_empty() {
                reason = reason.with_detail("between", json!([self.node, endpoint.node]));
            }
            self.checks.push(Check::failed(Stage::Pings, &reason));
            broken.push(BrokenEndpoint {
                endpoint: endpoint.clone(),
                reason,
            });
        }
    }

    /// Adds endpoints where no process listens, except for the one that a connection has just reached.
    pub(super) fn check_closed_ports(
        &mut self,
        connection: &ConnectionPath,
        observed: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        for (at, open) in &observed.closed_ports {
            let Some(endpoint) = connection.endpoints.iter().find(|endpoint| endpoint.at == *at) else {
                continue;
            };
            if observed.has_reached(*at) || is_broken(broken, endpoint) {
                continue;
            }

            let reason = port_closed(endpoint, connection, open);
            self.checks.push(Check::failed(Stage::Endpoint, &reason));
            broken.push(BrokenEndpoint {
                endpoint: endpoint.clone(),
                reason,
            });
        }
    }
}

fn affects_node_of(fault: &Fault, endpoint: &Endpoint) -> bool {
    fault
        .subjects
        .iter()
        .any(|subject| matches!(subject, ProbeTarget::Peer { node } if endpoint.node.as_ref() == Some(node)))
}

/// Converts a fault that the agent's probes found. The reason is only suspected, because the probes use other
/// addresses and protocols, and run every ten seconds.
fn pod_network_reason(fault: &Fault) -> Reason {
    Reason::new(ReasonKind::PodNetwork, fault.to_string(), json!({"fault": fault})).mark_suspected()
}

pub(super) fn port_closed(endpoint: &Endpoint, connection: &ConnectionPath, open: &[u16]) -> Reason {
    let port = endpoint.at.port();
    let protocol = connection.protocol.to_string();
    let reason = reason!(
        PortClosed,
        {endpoint: endpoint.at, port, protocol, open},
        "no process in the pod {endpoint} listens on port {port}/{protocol}; its open {protocol} ports: {}",
        list(open)
    );

    let hint = match (open, &connection.frontend) {
        (_, None) => format!("connect to another port, or make the process listen on {port}"),
        ([only], _) => {
            format!("set the Service's targetPort to {only}, or make the process listen on {port}")
        }
        _ => format!("correct the Service's targetPort, or make the process listen on {port}"),
    };
    reason.hint(hint)
}
