//! Applies NetworkPolicies.

use std::net::{IpAddr, SocketAddr};

use svcnet_model::read::node;
use svcnet_policy::verdict::{Denied, Target, Verdict};
use svcnet_policy::view::View;

use super::{ClientAddress, ConnectionPath, Origin, TraceError, Tracer};
use crate::check::Stage;
use crate::cluster::Cluster;
use crate::explain::Endpoint;
use crate::reason::{Reason, count, list, reason};

impl Tracer<'_> {
    /// Moves endpoints that a NetworkPolicy blocks to `dead`.
    pub(super) fn apply_network_policies(
        &mut self,
        origin: &Origin,
        mut connection: ConnectionPath,
    ) -> Result<ConnectionPath, TraceError> {
        if self.cluster.policies.is_empty() {
            return Ok(connection);
        }

        let view = View::of(
            &self.cluster.namespaces,
            &self.cluster.pods,
            &self.cluster.policies,
        );

        let mut allowed = Vec::new();
        let mut denied = 0;
        let mut isolated = 0;
        for endpoint in std::mem::take(&mut connection.endpoints) {
            let Some(verdict) = self.evaluate_policy(&view, origin, &connection, &endpoint) else {
                allowed.push(endpoint);
                continue;
            };

            if verdict != Verdict::Open {
                isolated += 1;
            }

            match verdict {
                Verdict::Denied(why) => {
                    denied += 1;
                    match self.record_fault(endpoint.at, describe(&why)) {
                        Some(reason) => connection.dead.push((endpoint, reason)),
                        None => allowed.push(endpoint),
                    }
                }
                Verdict::Open | Verdict::Allowed(_) => allowed.push(endpoint),
            }
        }

        connection.endpoints = allowed;

        if connection.endpoints.is_empty()
            && denied > 0
            && let Some((_, reason)) = connection.dead.last()
        {
            return Err((Stage::Policy, reason.clone()));
        }

        if isolated > 0 && !(self.is_lenient() && denied > 0) {
            let total = connection.endpoints.len() + denied;
            let text = format!(
                "NetworkPolicies allow it to {} of {}",
                total - denied,
                count(total, "endpoint")
            );
            self.ok(Stage::Policy, text);
        }

        Ok(connection)
    }

    /// Returns `None` if the source address is unknown, or if the client is the endpoint's own node, which
    /// policies do not restrict.
    fn evaluate_policy(
        &self,
        view: &View,
        origin: &Origin,
        connection: &ConnectionPath,
        endpoint: &Endpoint,
    ) -> Option<Verdict> {
        let to = endpoint.at.ip();
        if matches!(origin, Origin::Node { name, .. } if endpoint.node.as_ref() == Some(name)) {
            return None;
        }

        // If another node translates the connection, its source is that node.
        let is_translated_elsewhere = connection.node.is_some() && connection.node != endpoint.node;
        let seen_as = connection.seen_as(origin, endpoint, |ip| self.cluster.is_of_pods(ip));
        let from = if is_translated_elsewhere && seen_as == ClientAddress::Node {
            let name = connection.node.as_deref()?;
            let node = self.cluster.node(name)?;
            node::addresses(node).find(|ip| ip.is_ipv6() == to.is_ipv6())?
        } else {
            origin.address(to.is_ipv6())?
        };

        Some(evaluate(view, from, endpoint.at, connection.protocol.number()))
    }
}

/// The policies that deny a connection, given the addresses that the kernel filters it by.
pub(crate) fn denial(cluster: &Cluster, from: IpAddr, to: SocketAddr, protocol: u8) -> Option<Reason> {
    let view = View::of(&cluster.namespaces, &cluster.pods, &cluster.policies);
    match evaluate(&view, from, to, protocol) {
        Verdict::Denied(why) => Some(describe(&why)),
        Verdict::Open | Verdict::Allowed(_) => None,
    }
}

fn evaluate(view: &View, from: IpAddr, to: SocketAddr, protocol: u8) -> Verdict {
    let target = Target {
        protocol: svcnet_policy::model::Protocol::from_number(protocol),
        port: to.port(),
    };
    view.evaluate(view.end(from), view.end(to.ip()), target)
}

fn describe(why: &Denied) -> Reason {
    let policies: Vec<String> = why.policies.iter().map(ToString::to_string).collect();
    let pod = why.pod.to_string();
    let direction = why.direction.to_string();

    let mut reason = reason!(
        DeniedByNetworkPolicy,
        {pod, direction, policies},
        "denied by NetworkPolicy {}, which isolates {pod} for {direction} and does not allow it",
        list(&policies)
    );
    let first = policies.first().and_then(|policy| policy.split_once('/'));
    reason.hint = first.map(|(namespace, name)| {
        format!("kubectl -n {namespace} describe networkpolicy {name}; policies are additive")
    });
    reason
}
