//! Compares the route from the forwarding node to each endpoint with the one that svcnet should have
//! programmed.
//!
//! [`crate::walk`] finds where a packet goes, but does not know the desired state. Only this comparison can
//! report a missing link or a wrong forwarding entry. A route that drops packets is converted to the
//! simulation's [`Loss`], which also covers what is not simulated: [`super::confirm`] without agents, agents
//! that cannot simulate, and the endpoints beyond the simulation's limit.

use std::net::IpAddr;

use serde_json::json;
use svcnet_model::read::node;
use svcnet_netlink::link::mac_text;
use svcnet_netlink::neigh::Resolution;

use super::{Evaluator, is_broken, not_programmed, wireguard};
use crate::check::{Check, Stage};
use crate::explain::{BrokenEndpoint, Endpoint};
use crate::observations::{ExpectedLink, Hop, Observations, Path, Route};
use crate::reason::{OVERLAY_HINT, Reason, ReasonKind, reason};
use crate::trace::ConnectionPath;
use crate::walk::{DropLocation, ExpectedRoute, Loss};

/// The maximum number of routes to list individually.
const ROUTES_MAX: usize = 4;
/// Faults in the kernel state that svcnet programs. Their reasons state the desired value, which a simulated
/// drop does not.
const PROGRAMMING_FAULTS: &[ReasonKind] = &[
    ReasonKind::LinkMissing,
    ReasonKind::LinkDown,
    ReasonKind::NeighbourMissing,
    ReasonKind::ForwardingMissing,
    ReasonKind::ForwardingAstray,
];

impl Evaluator<'_> {
    /// Adds the routes to the endpoints, and the endpoints whose route is broken.
    pub(super) fn check_routes(
        &mut self,
        connection: &ConnectionPath,
        observed: &Observations,
        broken: &mut Vec<BrokenEndpoint>,
    ) {
        let mut working = 0;
        for (endpoint, path) in connection.endpoints.iter().zip(&observed.paths) {
            // The path to a node's own socket does not use the pod network.
            let is_host = self.evidence.is_some() && self.cluster.node_at(endpoint.at.ip()).is_some();
            if is_host || is_broken(broken, endpoint) {
                continue;
            }
            let checked = self.check_path(endpoint, path, observed);
            let Some(checked) = self.reconcile(endpoint, checked) else {
                continue;
            };

            match checked {
                Ok(step) => {
                    working += 1;
                    // Many endpoints share few routes.
                    if working <= ROUTES_MAX {
                        self.checks.push(step);
                    }
                }
                Err(reason) => {
                    self.checks.push(Check::failed(Stage::Route, &reason));
                    broken.push(BrokenEndpoint {
                        endpoint: endpoint.clone(),
                        reason,
                    });
                }
            }
        }

        if working > ROUTES_MAX {
            let text = format!("and to {} others in the same way", working - ROUTES_MAX);
            self.checks.push(Check::ok(Stage::Route, text));
        }
    }

    /// Compares the forwarding node's route with the simulated packet, which has the actual source, ports and
    /// mark. `None` means that the simulation decides for this endpoint.
    fn reconcile(
        &self,
        endpoint: &Endpoint,
        checked: Result<Check, Reason>,
    ) -> Option<Result<Check, Reason>> {
        let Some(round_trip) = self.round_trip(endpoint) else {
            return Some(checked);
        };

        let reason = match checked {
            Ok(_) if round_trip.loss().is_some() => return None,
            Ok(check) => return Some(Ok(check)),
            Err(reason) => reason,
        };

        // Packets are not simulated through the encryption.
        if reason.is(ReasonKind::NoWireguardPath) {
            return Some(Err(reason));
        }

        let end = round_trip.end.as_ref()?;
        if self.suspected_fault(endpoint).is_some() {
            return None;
        }
        if !end.is_dropped {
            return Some(Err(reason.mark_suspected()));
        }

        let both_lack_route = reason.is(ReasonKind::RouteMissing) && end.reason.is(ReasonKind::RouteMissing);
        if both_lack_route || reason.is_any(PROGRAMMING_FAULTS) {
            return Some(Err(reason));
        }
        None
    }

    fn check_path(&self, endpoint: &Endpoint, path: &Path, observed: &Observations) -> Result<Check, Reason> {
        wireguard::check(endpoint, observed)?;

        // A direct route to the endpoint's node needs no svcnet link (overlay modes direct and auto).
        let hop = path.route.hop();
        let is_direct = hop.is_some_and(|hop| self.is_node_of(endpoint, hop.next));
        if !is_direct && let Some(expected) = &path.wanted {
            self.check_link(endpoint, path, expected, observed)?;
        }
        if let Some(hop) = hop {
            self.check_remote(endpoint, hop)?;
        }
        if let Some(loss) = path.route.loss(endpoint.at.ip()) {
            return Err(self.reason(&loss, endpoint, path));
        }

        Ok(match &path.route {
            Route::Along(hop) => Check::ok(Stage::Route, describe(endpoint, hop, observed)),
            Route::Unknown(why) => Check::not_checked(Stage::Route, format!("to {endpoint}: unknown: {why}")),
            _ => Check::ok(Stage::Route, format!("{endpoint} is {} itself", self.node)),
        })
    }

    /// Checks that svcnet's link works, and that the route uses it. A missing or down link is reported as
    /// the cause, because the kernel removes its routes.
    fn check_link(
        &self,
        endpoint: &Endpoint,
        path: &Path,
        expected: &ExpectedLink,
        observed: &Observations,
    ) -> Result<(), Reason> {
        let link = &expected.name;
        let Some(state) = &expected.link else {
            let text = format!("the link {link} does not exist on {}", self.node);
            let reason = not_programmed(ReasonKind::LinkMissing, text, json!({"link": link}), observed);
            return Err(if observed.agent.silence().is_some() {
                reason
            } else {
                reason.hint(OVERLAY_HINT)
            });
        };
        if let Some(loss) = state.loss() {
            return Err(self.reason(&loss, endpoint, path));
        }

        let Some(hop) = path.route.hop().filter(|hop| hop.link.name != *link) else {
            return Ok(());
        };
        let to = endpoint.at.ip();
        let route = route_text(to, hop);
        Err(reason!(
            RouteAstray,
            {to, route, link},
            "the route of {} to {to} uses the wrong interface: {route}, not {link}", self.node
        )
        .hint(OVERLAY_HINT))
    }

    /// Checks that the tunnel ends at the endpoint's node.
    fn check_remote(&self, endpoint: &Endpoint, hop: &Hop) -> Result<(), Reason> {
        if let Some(remote) = hop.tunnel.as_ref().and_then(|tunnel| tunnel.destination)
            && let Some(node) = &endpoint.node
            && let Some(wanted) = self.address_of(node, remote.is_ipv6())
            && !self.is_node_of(endpoint, remote)
        {
            return Err(reason!(
                ForwardingAstray,
                {node, sends: remote, wanted},
                "packets for {node} are sent to {remote}, but its address is {wanted}"
            )
            .hint(OVERLAY_HINT));
        }
        Ok(())
    }

    fn reason(&self, loss: &Loss, endpoint: &Endpoint, path: &Path) -> Reason {
        let peer = endpoint.node.as_deref().unwrap_or("its node");
        let hop = path.route.hop();
        let underlay = hop.and_then(|hop| hop.tunnel.as_ref()?.below.hop());
        let next = hop.map_or(endpoint.at.ip(), |hop| hop.next);
        let neighbour = match (underlay, &endpoint.pod) {
            (Some(Hop { gateway: None, .. }), _) => format!("the node {peer}"),
            (Some(_), _) => format!("the gateway towards {peer}"),
            (None, Some(pod)) if next == endpoint.at.ip() => format!("the pod {pod}"),
            (None, _) => format!("the next hop {next}"),
        };

        // If the route to the endpoint exists, a missing one belongs to the underlay.
        let link = match (hop, &path.wanted) {
            (None, Some(expected)) => Some(expected.name.as_str()),
            _ => None,
        };
        loss.reason(&DropLocation {
            expected: Some(ExpectedRoute {
                link,
                peer,
                neighbour,
            }),
            ..DropLocation::on_node(self.node, endpoint.at)
        })
    }

    fn address_of(&self, node: &str, v6: bool) -> Option<IpAddr> {
        let node = self.cluster.node(node)?;
        node::addresses(node).find(|ip| ip.is_ipv6() == v6)
    }

    fn is_node_of(&self, endpoint: &Endpoint, address: IpAddr) -> bool {
        let node = endpoint.node.as_ref().and_then(|node| self.cluster.node(node));
        node.is_some_and(|node| node::addresses(node).any(|ip| ip == address))
    }
}

/// Describes a working route.
fn describe(endpoint: &Endpoint, hop: &Hop, observed: &Observations) -> String {
    let mut text = format!("to {endpoint}: {}", route_text(endpoint.at.ip(), hop));
    if let Some(how) = wireguard::describe(endpoint, hop, observed) {
        text += &how;
    } else if let Some(tunnel) = &hop.tunnel
        && let Some(remote) = tunnel.destination
    {
        text += &format!("; in VXLAN to {remote}");
        if let Some(underlay) = tunnel.below.hop() {
            text += &format!(" dev {}{}", underlay.link.name, neighbour_text(underlay));
        }
    } else {
        text += &neighbour_text(hop);
    }

    if let Some(mtu) = endpoint
        .node
        .as_ref()
        .and_then(|node| observed.path_mtus.get(node))
    {
        text += &format!("; the path MTU is only {mtu}, and the route is limited accordingly");
    }
    text
}

fn neighbour_text(hop: &Hop) -> String {
    match hop.resolution {
        Some(Resolution::Permanent(mac) | Resolution::Found(mac)) => format!(" ({})", mac_text(mac)),
        Some(Resolution::Asking) => " (being resolved)".to_string(),
        // The kernel resolves the address only when there is traffic.
        _ => String::new(),
    }
}

fn route_text(to: IpAddr, hop: &Hop) -> String {
    match hop.gateway {
        Some(gateway) => format!("{to} via {gateway} dev {}", hop.link.name),
        None => format!("{to} dev {}", hop.link.name),
    }
}
