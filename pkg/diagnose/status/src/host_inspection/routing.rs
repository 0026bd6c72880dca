//! Queries the kernel for the routes of cluster traffic, and finds the rule, route or parameter that blocks
//! it.
//!
//! The destinations come from the overlay's own routes and forwarding entries, so this works without the API
//! server. It tests one address of each pod CIDR, and one of each prefix that another program's route or rule
//! selects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::nth_host;
use svcnet_model::wellknown::{BRIDGE_NAME, OWN_LINKS, VXLAN_NAME};
use svcnet_netlink::fib::{
    AnyRoute, AnyRule, Decision, Flow, Kind, Lookup, NextHop, ReversePathFilter, forwarding_disabled_by,
};
use svcnet_netlink::link::Link;
use svcnet_netlink::route::{LOCAL, MAIN, PROTOCOL_KERNEL, PROTOCOL_SVCNET};
use svcnet_netlink::{Rtnl, rt};
use svcnet_overlay::{OverlayStatus, WireguardPath};

use super::{Certainty, Obstacle, ObstacleKind, is_ipv6_link_local, neighbours};

/// The maximum number of other programs' prefixes to test. A host with a BGP daemon may have a million
/// routes.
const PREFIXES_MAX: usize = 256;
/// The maximum number of flows to explain. Each explanation lists all routes.
const EXPLANATIONS_MAX: usize = 24;
/// The first address of a pod CIDR that a pod can have.
const FIRST_POD: u32 = 2;
/// The source port is arbitrary for a rule that selects by destination port.
const SOURCE_PORT: u16 = 40_000;

/// The IP protocol, source port and destination port of a flow, as in [`Flow::transport`].
type Transport = Option<(u8, u16, u16)>;

/// The traffic that a route or a rule of another program selects.
struct Selector {
    prefix: IpNet,
    transport: Transport,
}

/// An address that a pod may have, with svcnet's route to it.
#[derive(Clone, Copy)]
struct Sample<'a> {
    address: IpAddr,
    transport: Transport,
    route: &'a AnyRoute,
}

struct Inspector<'a> {
    rtnl: &'a mut Rtnl,
    links: Vec<Link>,
    explanations: usize,
    found: Vec<Obstacle>,
}

pub(super) fn obstacles(
    rtnl: &mut Rtnl,
    overlay: &OverlayStatus,
    pods: &[IpNet],
    services: &[IpNet],
) -> Result<Vec<Obstacle>, rt::Error> {
    let links = rtnl.links()?;
    let uplink = links
        .iter()
        .find(|link| link.name == overlay.link)
        .map(|link| link.index);
    let lan: Vec<IpNet> = rtnl
        .addresses(None)?
        .into_iter()
        .filter(|own| Some(own.link) == uplink)
        .map(|own| own.net.trunc())
        .collect();

    let routes = rtnl.any_routes(|route| {
        route.table != LOCAL
            && pods
                .iter()
                .chain(services)
                .chain(&lan)
                .any(|net| overlaps(*net, route.destination))
    })?;
    let (own, foreign): (Vec<AnyRoute>, Vec<AnyRoute>) = routes
        .into_iter()
        .partition(|route| is_own_route_to_pods(route, pods));
    let rules = rtnl.any_rules()?;
    let selectors = selectors(&foreign, &rules);

    let mut inspector = Inspector {
        rtnl,
        links,
        explanations: 0,
        found: Vec::new(),
    };
    inspector.check_links(overlay);
    inspector.check_forwarding(overlay, &own);
    inspector.check_pods(&own, &selectors)?;

    let peers = inspector.peers(overlay, &own)?;
    for peer in &peers {
        inspector.check_peer(*peer, overlay.address, uplink, &lan)?;
    }

    for (networks, certainty) in [(services, Certainty::Certain), (&lan[..], Certainty::Harmless)] {
        for network in networks {
            for selector in &selectors {
                if let Some(address) = sample(*network, selector.prefix)
                    && !peers.contains(&address)
                {
                    inspector.check_rejection(address, certainty)?;
                }
            }
        }
    }

    let wrong_entries = neighbours::on_node(inspector.rtnl, &inspector.links, &overlay.link, &peers)?;
    let mut found = inspector.finish();
    found.extend(wrong_entries);
    Ok(found)
}

fn is_own_route_to_pods(route: &AnyRoute, pods: &[IpNet]) -> bool {
    let is_own = route.protocol == PROTOCOL_SVCNET || (route.protocol == PROTOCOL_KERNEL && is_local(route));
    is_own
        && route.table == MAIN
        && route.link.is_some()
        && pods.iter().any(|net| net.contains(&route.destination))
}

fn selectors(routes: &[AnyRoute], rules: &[AnyRule]) -> Vec<Selector> {
    let mut found = Vec::new();
    for rule in rules {
        if rule.is_builtin() || rule.protocol == PROTOCOL_SVCNET {
            continue;
        }

        let port = rule.ports.as_ref().map_or(SOURCE_PORT, |ports| *ports.start());
        let transport = rule.ip_protocol.map(|protocol| (protocol, SOURCE_PORT, port));
        if let Some(prefix) = rule.from {
            found.push(Selector { prefix, transport });
        }
        if let Some(prefix) = rule.to {
            found.push(Selector { prefix, transport });
        }
    }

    for route in routes {
        if route.protocol != PROTOCOL_SVCNET && route.protocol != PROTOCOL_KERNEL {
            found.push(Selector {
                prefix: route.destination,
                transport: None,
            });
        }
    }

    found.truncate(PREFIXES_MAX);
    found
}

/// A host address that is in both networks.
fn sample(network: IpNet, prefix: IpNet) -> Option<IpAddr> {
    if !overlaps(network, prefix) {
        return None;
    }
    if let Some(first) = nth_host(network, FIRST_POD)
        && prefix.contains(&first)
    {
        return Some(first);
    }

    let start = prefix.network();
    if start == network.network() || start == network.broadcast() {
        return None;
    }
    Some(start)
}

#[derive(Clone, Copy)]
enum Locality {
    Local,
    Remote,
}

/// Another sample of the same family, on this node or on a remote one.
fn peer_sample<'a>(samples: &[Sample<'a>], sample: &Sample<'_>, locality: Locality) -> Option<Sample<'a>> {
    let on_this_node = matches!(locality, Locality::Local);
    samples.iter().copied().find(|other| {
        other.address.is_ipv6() == sample.address.is_ipv6()
            && other.address != sample.address
            && is_local(other.route) == on_this_node
    })
}

fn overlaps(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

fn is_local(route: &AnyRoute) -> bool {
    route.link.as_ref().is_some_and(|(_, name)| name == BRIDGE_NAME)
}

fn link_of(route: &AnyRoute) -> Option<u32> {
    route.link.as_ref().map(|(index, _)| *index)
}

fn has_local_pods(own: &[AnyRoute], is_ipv6: bool) -> bool {
    own.iter()
        .any(|route| is_local(route) && route.destination.addr().is_ipv6() == is_ipv6)
}

fn is_default_route(route: &AnyRoute) -> bool {
    route.kind == Kind::Unicast && route.destination.prefix_len() == 0
}

fn effect(route: &AnyRoute) -> &'static str {
    if route.kind.rejects() {
        "rejects"
    } else {
        "diverts"
    }
}

impl Inspector<'_> {
    fn add(
        &mut self,
        kind: ObstacleKind,
        certainty: Certainty,
        cause: String,
        command: Option<String>,
        address: Option<IpAddr>,
    ) {
        let duplicate = self.found.iter_mut().find(|known| {
            let is_same = match &command {
                Some(_) => known.command == command,
                None => known.cause == cause,
            };
            is_same && known.certainty == certainty
        });

        match duplicate {
            Some(known) => known.addresses.extend(address),
            None => self.found.push(Obstacle {
                kind,
                certainty,
                cause,
                addresses: address.into_iter().collect(),
                command,
            }),
        }
    }

    /// Returns the obstacles, without those that are effects of others. For example, a rule, route or link
    /// that blocks packets also fails the reverse path check of their replies.
    fn finish(mut self) -> Vec<Obstacle> {
        let has_primary_cause = self
            .found
            .iter()
            .any(|found| found.certainty == Certainty::Certain && found.kind != ObstacleKind::ReversePath);
        if has_primary_cause {
            self.found.retain(|found| found.kind != ObstacleKind::ReversePath);
        }

        if self
            .found
            .iter()
            .any(|found| found.kind == ObstacleKind::LinkDown)
        {
            self.found.retain(|found| found.kind != ObstacleKind::NoRoute);
        }
        self.found
    }

    fn link_name(&self, index: u32) -> &str {
        self.links
            .iter()
            .find(|link| link.index == index)
            .map_or("", |link| &link.name)
    }

    fn check_links(&mut self, overlay: &OverlayStatus) {
        for link in self.links.clone() {
            let name = &link.name;
            let is_uplink = link.name == overlay.link;
            let (state, command) =
                if !link.up && (is_uplink || [BRIDGE_NAME, VXLAN_NAME].contains(&name.as_str())) {
                    ("is down", Some(format!("ip link set {name} up")))
                } else if is_uplink && !link.lower_up {
                    ("has no carrier", None)
                } else {
                    continue;
                };

            let cause = format!("the interface {name} {state}");
            self.add(ObstacleKind::LinkDown, Certainty::Certain, cause, command, None);
        }
    }

    fn check_forwarding(&mut self, overlay: &OverlayStatus, own: &[AnyRoute]) {
        let links: BTreeSet<&String> = own
            .iter()
            .filter_map(|route| route.link.as_ref().map(|(_, name)| name))
            .chain([&overlay.link])
            .collect();

        let mut names = Vec::new();
        for is_ipv6 in [false, true] {
            if has_local_pods(own, is_ipv6) {
                names.extend(
                    links
                        .iter()
                        .filter_map(|link| forwarding_disabled_by(link, is_ipv6)),
                );
            }
        }

        for name in names {
            let cause = format!("{name} is 0, so the host does not forward pod traffic");
            self.add(
                ObstacleKind::Forwarding,
                Certainty::Certain,
                cause,
                Some(format!("sysctl -w {name}=1")),
                None,
            );
        }
    }

    /// Tries each sample from and to this host, a local pod and, if it is local itself, a remote pod.
    fn check_pods(&mut self, own: &[AnyRoute], selectors: &[Selector]) -> Result<(), rt::Error> {
        let mut samples = Vec::new();
        for route in own {
            let mut candidates: BTreeSet<_> = selectors
                .iter()
                .filter_map(|selector| {
                    let address = sample(route.destination, selector.prefix)?;
                    Some((address, selector.transport))
                })
                .collect();
            if let Some(address) = nth_host(route.destination, FIRST_POD) {
                candidates.insert((address, None));
            }

            for (address, transport) in candidates {
                // The bridge and the relays have addresses in the pod CIDR.
                let lookup = self.rtnl.fib_lookup(&Flow::to(address))?;
                if !matches!(lookup, Lookup::Found(NextHop { local: true, .. })) {
                    samples.push(Sample {
                        address,
                        transport,
                        route,
                    });
                }
            }
        }

        for sample in &samples {
            self.check_flow(None, *sample, sample)?;
            if let Some(local) = peer_sample(&samples, sample, Locality::Local) {
                self.check_both_directions(sample, local)?;
            }
            if is_local(sample.route)
                && let Some(remote) = peer_sample(&samples, sample, Locality::Remote)
            {
                self.check_both_directions(sample, remote)?;
            }
        }
        Ok(())
    }

    fn check_both_directions(&mut self, subject: &Sample<'_>, other: Sample<'_>) -> Result<(), rt::Error> {
        self.check_flow(Some(other), *subject, subject)?;
        self.check_flow(Some(*subject), other, subject)
    }

    /// Checks the route of one flow. `from` is `None` for this host. `subject` is the sample under test,
    /// which is one of the two ends.
    fn check_flow(
        &mut self,
        from: Option<Sample<'_>>,
        to: Sample<'_>,
        subject: &Sample<'_>,
    ) -> Result<(), rt::Error> {
        let flow = Flow {
            source: from.map(|from| from.address),
            in_link: from.and_then(|from| link_of(from.route)),
            transport: subject.transport,
            ..Flow::to(to.address)
        };
        let lookup = self.rtnl.fib_lookup(&flow)?;
        if let Lookup::Found(hop) = lookup {
            let is_expected = Some(hop.link) == link_of(to.route) && hop.gateway == to.route.gateway;
            // WireGuard's rules choose among its links.
            let is_tunnel = !is_local(to.route)
                && hop.link != link_of(to.route).unwrap_or_default()
                && OWN_LINKS.contains(&self.link_name(hop.link));
            if is_expected || is_tunnel {
                return Ok(());
            }
        }

        let Some(decision) = self.explain_flow(&flow)? else {
            return Ok(());
        };

        let is_own = decision.is_svcnet_route() || decision.route.as_ref() == Some(to.route);
        if !is_own {
            // A rule that selects by source applies to the sender.
            let selects_source = decision
                .rule
                .as_ref()
                .is_some_and(|rule| rule.from.is_some() && rule.to.is_none());
            let address = match flow.source {
                Some(source) if selects_source => source,
                _ => to.address,
            };
            self.add_route_obstacle(&decision, Certainty::Certain, address);
        } else if lookup == Lookup::Rejected {
            self.add_reverse_path_obstacle(&flow, Certainty::Certain);
        }
        Ok(())
    }

    /// The addresses to which the overlay sends.
    fn peers(&mut self, overlay: &OverlayStatus, own: &[AnyRoute]) -> Result<BTreeSet<IpAddr>, rt::Error> {
        let mut peers: BTreeSet<IpAddr> = own
            .iter()
            .filter(|route| {
                route
                    .link
                    .as_ref()
                    .is_some_and(|(_, name)| !OWN_LINKS.contains(&name.as_str()))
            })
            .filter_map(|route| route.gateway)
            .collect();

        if overlay.encapsulated > 0
            && let Some(vxlan) = self.links.iter().find(|link| link.name == VXLAN_NAME)
        {
            let entries = self.rtnl.fdb(vxlan.index)?;
            peers.extend(entries.into_iter().map(|entry| entry.destination));
        }

        for peer in overlay
            .wireguard
            .iter()
            .flat_map(|wireguard| wireguard.peers.values())
        {
            if let WireguardPath::Direct {
                endpoint: Some(endpoint),
            } = peer.path
            {
                peers.insert(endpoint.ip().to_canonical());
            }
        }

        // Such an address is only valid together with its link.
        peers.retain(|peer| !is_ipv6_link_local(*peer));
        Ok(peers)
    }

    fn check_peer(
        &mut self,
        peer: IpAddr,
        own: Option<IpAddr>,
        uplink: Option<u32>,
        lan: &[IpNet],
    ) -> Result<(), rt::Error> {
        let own = own.filter(|own| own.is_ipv6() == peer.is_ipv6());
        let flow = Flow {
            source: own,
            ..Flow::to(peer)
        };

        let hop = match self.rtnl.fib_lookup(&flow)? {
            // The probes report a peer's address on this host.
            Lookup::Found(hop) if hop.local => return Ok(()),
            Lookup::Found(hop) => Some(hop),
            Lookup::Rejected => None,
        };

        let is_neighbour = lan.iter().any(|net| net.contains(&peer));
        let is_expected =
            hop.is_some_and(|hop| Some(hop.link) == uplink && (hop.gateway.is_none() || !is_neighbour));
        if !is_expected && let Some(decision) = self.explain_flow(&flow)? {
            if decision.rejects() {
                self.add_route_obstacle(&decision, Certainty::Certain, peer);
            } else if decision.policy_rule().is_some() || is_neighbour {
                self.add_route_obstacle(&decision, Certainty::Suspected, peer);
            }
        }

        if let Some(own) = own
            && hop.is_some()
        {
            let reply = Flow {
                source: Some(peer),
                in_link: uplink,
                ..Flow::to(own)
            };
            if self.rtnl.fib_lookup(&reply)? == Lookup::Rejected {
                self.add_reverse_path_obstacle(&reply, Certainty::Suspected);
            }
        }
        Ok(())
    }

    /// Reports a rule or route that explicitly rejects this host's packets.
    fn check_rejection(&mut self, address: IpAddr, certainty: Certainty) -> Result<(), rt::Error> {
        let flow = Flow::to(address);
        if self.rtnl.fib_lookup(&flow)? == Lookup::Rejected
            && let Some(decision) = self.explain_flow(&flow)?
            && decision.rule.is_some()
            && decision.rejects()
            && !decision.is_svcnet_route()
        {
            self.add_route_obstacle(&decision, certainty, address);
        }
        Ok(())
    }

    fn explain_flow(&mut self, flow: &Flow) -> Result<Option<Decision>, rt::Error> {
        self.explanations += 1;
        if self.explanations > EXPLANATIONS_MAX {
            return Ok(None);
        }
        self.rtnl.fib_decision(flow).map(Some)
    }

    fn add_route_obstacle(&mut self, decision: &Decision, certainty: Certainty, address: IpAddr) {
        let mut command = decision.delete_command();
        let (kind, cause) = match (decision.policy_rule(), &decision.route) {
            (Some(rule), None) => (
                ObstacleKind::Rule,
                format!("the routing rule `{rule}` rejects traffic of"),
            ),
            (Some(rule), Some(route)) => {
                let effect = effect(route);
                let cause = format!("the routing rule `{rule}` selects `{route}`, which {effect} traffic of");
                (ObstacleKind::Rule, cause)
            }
            (None, Some(route)) if is_default_route(route) => {
                // The default route is not at fault.
                command = None;
                let cause = format!("only `{route}` matches, instead of a direct route to");
                (ObstacleKind::NoRoute, cause)
            }
            (None, Some(route)) => (
                ObstacleKind::Route,
                format!("the route `{route}` {} traffic to", effect(route)),
            ),
            (None, None) => (ObstacleKind::NoRoute, "the host has no route to".to_string()),
        };

        self.add(kind, certainty, cause, command, Some(address));
    }

    fn add_reverse_path_obstacle(&mut self, flow: &Flow, certainty: Certainty) {
        if !flow.destination.is_ipv4() {
            return;
        }
        let Some(link) = flow.in_link else {
            return;
        };

        let link = self.link_name(link);
        if let Some(filter) = ReversePathFilter::of(link)
            && filter.is_strict
        {
            let cause = format!(
                "{} is 1 and replies leave through another interface, so {link} drops packets from",
                filter.sysctl
            );
            let command = Some(format!("sysctl -w {}=2", filter.link_sysctl));
            self.add(ObstacleKind::ReversePath, certainty, cause, command, flow.source);
        }
    }
}

#[cfg(test)]
mod tests;
