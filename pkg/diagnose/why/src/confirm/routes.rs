//! Evaluates the route from the forwarding node to each endpoint: route, link, neighbour and tunnel.
//!
//! [`crate::walk`] finds where a packet goes. This module compares the node's routes with those that svcnet
//! should have programmed, so it can report a missing link or a wrong forwarding entry. It also covers what is
//! not simulated: [`super::confirm`] without agents, agents that cannot simulate, and the endpoints beyond the
//! simulation's limit.

use std::net::IpAddr;

use serde_json::json;
use svcnet_model::read::node;
use svcnet_netlink::link::mac_text;
use svcnet_netlink::neigh::Resolution;

use super::{Evaluator, is_broken, not_programmed, wireguard};
use crate::check::{Check, Stage};
use crate::explain::{BrokenEndpoint, Endpoint};
use crate::observations::{Hop, Observations, Path, Route};
use crate::reason::{OVERLAY_HINT, Reason, ReasonKind, reason};
use crate::trace::ConnectionPath;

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
    pub(super) fn routes(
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
            let checked = self.path(endpoint, path, observed);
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
                    self.checks.push(Check::no(Stage::Route, &reason));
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
        if self.suspicion(endpoint).is_some() {
            return None;
        }
        if !end.is_lost {
            return Some(Err(reason.suspected()));
        }

        let both_lack_route = reason.is(ReasonKind::RouteMissing) && end.reason.is(ReasonKind::RouteMissing);
        if both_lack_route || reason.is_any(PROGRAMMING_FAULTS) {
            return Some(Err(reason));
        }
        None
    }

    fn path(&self, endpoint: &Endpoint, path: &Path, observed: &Observations) -> Result<Check, Reason> {
        let to = endpoint.at.ip();
        wireguard::check(endpoint, observed)?;

        // A direct route to the endpoint's node needs no svcnet link (overlay modes direct and auto).
        let is_direct = matches!(&path.route, Route::Along(hop) if self.is_node_of(endpoint, hop.next));
        // If a link is missing or down, its routes are missing too. The link is the cause.
        if !is_direct && let Some(wanted) = &path.wanted {
            match &wanted.link {
                None => {
                    let text = format!("the link {} does not exist on {}", wanted.name, self.node);
                    let reason = not_programmed(
                        ReasonKind::LinkMissing,
                        text,
                        json!({"link": wanted.name}),
                        observed,
                    );
                    return Err(if observed.agent.silence().is_some() {
                        reason
                    } else {
                        reason.hint(OVERLAY_HINT)
                    });
                }
                Some(link) if !link.up || !link.carrier => {
                    return Err(Reason::link_down(self.node, &wanted.name, link.up));
                }
                Some(_) => {}
            }
        }

        let wanted = path.wanted.as_ref().map(|wanted| wanted.name.clone());
        match &path.route {
            Route::Here => Ok(Check::ok(
                Stage::Route,
                format!("{endpoint} is {} itself", self.node),
            )),
            Route::NoRoute => Err(Reason::route_missing(self.node, to, wanted.as_deref())),
            Route::Refused => Err(Reason::route_refuses(self.node, to)),
            Route::Unknown(why) => Ok(Check::not_checked(
                Stage::Route,
                format!("to {endpoint}: unknown: {why}"),
            )),
            Route::Along(hop) => {
                if !is_direct
                    && let Some(link) = wanted
                    && link != hop.link.name
                {
                    let route = route_text(to, hop);
                    return Err(reason!(
                        RouteAstray,
                        {to, route, link},
                        "the route of {} to {to} uses the wrong interface: {route}, not {link}", self.node
                    )
                    .hint(OVERLAY_HINT));
                }
                let how = match wireguard::describe(endpoint, hop, observed) {
                    Some(how) => how,
                    None => self.hop(endpoint, hop)?,
                };
                let mut text = format!("to {endpoint}: {}{how}", route_text(to, hop));
                if let Some(mtu) = endpoint
                    .node
                    .as_ref()
                    .and_then(|node| observed.path_mtus.get(node))
                {
                    text += &format!("; the path MTU is only {mtu}, and the route is limited accordingly");
                }
                Ok(Check::ok(Stage::Route, text))
            }
        }
    }

    /// Checks the next hop, and describes it.
    fn hop(&self, endpoint: &Endpoint, hop: &Hop) -> Result<String, Reason> {
        if !hop.link.up || !hop.link.carrier {
            return Err(Reason::link_down(self.node, &hop.link.name, hop.link.up));
        }

        let Some(tunnel) = &hop.tunnel else {
            let neighbour = match &endpoint.pod {
                Some(pod) if hop.next == endpoint.at.ip() => format!("the pod {pod}"),
                _ => format!("the next hop {}", hop.next),
            };
            return check_neighbour(hop, &neighbour);
        };

        let node = endpoint.node.clone().unwrap_or_else(|| "its node".to_string());
        let link = &hop.link.name;
        let Some(Resolution::Permanent(mac) | Resolution::Found(mac)) = hop.resolution else {
            let address = hop.next;
            return Err(reason!(
                NeighbourMissing,
                {address, link},
                "{link} has no neighbour entry for {address}, and the kernel does not resolve addresses \
                    on this link"
            )
            .hint(OVERLAY_HINT));
        };

        let Some(destination) = tunnel.destination else {
            let mac = mac_text(mac).to_string();
            return Err(reason!(
                ForwardingMissing,
                {node, mac, link},
                "{link} has no forwarding entry for {mac} of the node {node}"
            )
            .hint(OVERLAY_HINT));
        };

        if let Some(wanted) = self.address_of(&node, destination.is_ipv6())
            && !self.is_node_of(endpoint, destination)
        {
            return Err(reason!(
                ForwardingAstray,
                {node, sends: destination, wanted},
                "packets for {node} are sent to {destination}, but its address is {wanted}"
            )
            .hint(OVERLAY_HINT));
        }

        match &tunnel.below {
            Route::Along(underlay) => {
                let how = self.underlay_hop(&node, underlay)?;
                Ok(format!(
                    "; in VXLAN to {destination} dev {}{how}",
                    underlay.link.name
                ))
            }
            Route::NoRoute => Err(Reason::route_missing(self.node, destination, None)),
            Route::Refused => Err(Reason::route_refuses(self.node, destination)),
            Route::Here | Route::Unknown(_) => Ok(format!("; in VXLAN to {destination}")),
        }
    }

    /// Checks the next hop of the encapsulated packet, and describes it.
    fn underlay_hop(&self, node: &str, hop: &Hop) -> Result<String, Reason> {
        if !hop.link.up || !hop.link.carrier {
            return Err(Reason::link_down(self.node, &hop.link.name, hop.link.up));
        }
        let neighbour = if hop.gateway.is_none() {
            format!("the node {node}")
        } else {
            format!("the gateway towards {node}")
        };
        check_neighbour(hop, &neighbour)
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

/// Checks whether the next hop has a link-layer address.
fn check_neighbour(hop: &Hop, neighbour: &str) -> Result<String, Reason> {
    match hop.resolution {
        Some(Resolution::Failed) => {
            let address = hop.next;
            let link = &hop.link.name;
            Err(reason!(
                NeighbourFailed,
                {address, who: neighbour, link},
                "{neighbour} is not responding: no host has {address} on {link}"
            )
            .hint(format!("check that {neighbour} is up and connected")))
        }
        Some(Resolution::Permanent(mac) | Resolution::Found(mac)) => Ok(format!(" ({})", mac_text(mac))),
        Some(Resolution::Asking) => Ok(" (being resolved)".to_string()),
        // The kernel has not resolved the address yet, because there was no traffic.
        Some(Resolution::NotNeeded) | None => Ok(String::new()),
    }
}

fn route_text(to: IpAddr, hop: &Hop) -> String {
    match hop.gateway {
        Some(gateway) => format!("{to} via {gateway} dev {}", hop.link.name),
        None => format!("{to} dev {}", hop.link.name),
    }
}
