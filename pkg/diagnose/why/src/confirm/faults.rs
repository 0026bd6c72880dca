//! Detects endpoints that do not respond, according to the agent's probes or because no process listens.

use serde_json::json;
use svcnet_readiness::{Fault, ProbeTarget};

use super::Confirmer;
use crate::check::{Check, Stage};
use crate::explain::{BrokenEndpoint, Endpoint};
use crate::observations::{Observations, ProbeResult};
use crate::reason::{Reason, list, reason};
use crate::trace::{ConnectionPath, Origin};

impl Confirmer<'_> {
    /// Why pods of this node do not reach Services, according to the agent's probes.
    pub(super) fn service_fault(
        &self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Option<Reason> {
        let from_here = matches!(origin, Some(Origin::Pod { node, .. }) if *node == seen.node);
        let concerns = |subject: &ProbeTarget| match subject {
            ProbeTarget::Service { .. } => connection.frontend.is_some(),
            ProbeTarget::Dns { server } => connection.to.ip() == *server,
            ProbeTarget::Peer { .. } => false,
        };
        let fault = seen
            .faults
            .iter()
            .find(|fault| from_here && fault.subjects.iter().any(concerns))?;
        Some(pod_network(fault))
    }

    /// Adds endpoints on nodes that do not respond to the agent's probes, except the one that a connection
    /// has just reached.
    pub(super) fn silent_nodes(
        &mut self,
        connection: &ConnectionPath,
        seen: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        for endpoint in &connection.endpoints {
            let is_reached = match &seen.probe {
                Some(ProbeResult::Connected { endpoint: at, .. }) => at.is_none_or(|at| at == endpoint.at),
                _ => false,
            };
            if is_reached {
                continue;
            }
            let on_it = |subject: &ProbeTarget| matches!(subject, ProbeTarget::Peer { node } if endpoint.node.as_ref() == Some(node));
            let fault = seen.faults.iter().find(|fault| fault.subjects.iter().any(on_it));
            let Some(fault) = fault.filter(|_| !broken.iter().any(|b| b.endpoint == *endpoint)) else {
                continue;
            };
            // A fault whose cause is a rule or route of this node does not apply to a packet that has passed
            // them.
            if fault.cause.is_some()
                && self
                    .journey(endpoint)
                    .is_some_and(|journey| journey.end.is_none())
            {
                continue;
            }
            let reason = pod_network(fault);
            self.checks.push(Check::no(Stage::Pings, &reason));
            broken.push(BrokenEndpoint {
                endpoint: endpoint.clone(),
                reason,
            });
        }
    }

    /// Adds endpoints where no process listens, except for the one that a connection has just reached.
    pub(super) fn closed_ports(
        &mut self,
        connection: &ConnectionPath,
        seen: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        for (at, open) in &seen.closed_ports {
            let is_reached = matches!(&seen.probe, Some(ProbeResult::Connected { endpoint, .. }) if endpoint.is_none_or(|to| to == *at));
            let endpoint = connection.endpoints.iter().find(|endpoint| endpoint.at == *at);
            let Some(endpoint) = endpoint.filter(|_| !is_reached) else {
                continue;
            };
            if broken.iter().any(|broken| broken.endpoint == *endpoint) {
                continue;
            }
            let reason = port_closed(endpoint, connection, open);
            self.checks.push(Check::no(Stage::Endpoint, &reason));
            broken.push(BrokenEndpoint {
                endpoint: endpoint.clone(),
                reason,
            });
        }
    }
}

/// This is only a suspicion: the probes use other addresses and protocols, and run every ten seconds.
fn pod_network(fault: &Fault) -> Reason {
    Reason::new("PodNetwork", fault.to_string(), json!({"fault": fault})).suspected()
}

pub(super) fn port_closed(endpoint: &Endpoint, connection: &ConnectionPath, open: &[u16]) -> Reason {
    let (port, protocol) = (endpoint.at.port(), connection.protocol.to_string());
    let reason = reason!(
        "PortClosed",
        {endpoint: endpoint.at, port, protocol, open},
        "no process in the pod {endpoint} listens on port {port}/{protocol}; its open ports: {}",
        list(open)
    );
    reason.hint(match (open, &connection.frontend) {
        (_, None) => format!("connect to another port, or make the process listen on {port}"),
        ([only], _) => {
            format!("set the Service's targetPort to {only}, or make the process listen on {port}")
        }
        _ => format!("correct the Service's targetPort, or make the process listen on {port}"),
    })
}
