//! Checks whether a node announces the LoadBalancer address that an external client connects to.

use std::net::IpAddr;

use svcnet_announcer::NotAnnounced;
use svcnet_announcer::inspect::{AddressState, Cause};

use super::Evaluator;
use crate::check::{Check, Stage};
use crate::evidence::Announcers;
use crate::explain::Outcome;
use crate::observations::Observations;
use crate::reason::{Reason, ReasonKind, list, reason};
use crate::trace::{ConnectionPath, Origin, announcer_down};

/// Announcer causes that mean that another implementation handles the address.
const HANDLED_ELSEWHERE: &[NotAnnounced] = &[NotAnnounced::OtherClass, NotAnnounced::NoPool];
/// Announcer causes that resolve within seconds.
const TRANSIENT: &[NotAnnounced] = &[NotAnnounced::Settling, NotAnnounced::Probing];

impl<'a> Evaluator<'a> {
    fn announcers(&self) -> Option<(IpAddr, &'a Announcers)> {
        let address = self.facts.announced?;
        let announcers = self.evidence?.announcers.as_ref()?;
        Some((address, announcers))
    }

    pub(super) fn check_announced_connection(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        observed: &Observations,
    ) -> Outcome {
        let Some((address, announcers)) = self.announcers() else {
            return self.check_connection(connection, origin, observed);
        };

        let at = self
            .checks
            .iter()
            .rposition(|check| check.stage == Stage::Frontend)
            .map_or(self.checks.len(), |frontend| frontend + 1);
        if let Some(reason) = self.announcement_failure() {
            self.checks.truncate(at);
            self.checks.push(Check::failed(Stage::Announce, &reason));
            return Outcome::NotReached(reason);
        }

        // The node and the other device race to reply to clients.
        let mut conflict = address_in_use(address, announcers).map(Reason::mark_suspected);
        let mut unrouted = outside_networks(address, announcers);
        match origin {
            // The client may have a route of its own, or the router may answer for the address.
            Some(Origin::Outside {
                address: Some(client),
            }) if conflict.is_none() => {
                conflict = not_on_link(address, Some(*client), announcers).map(Reason::mark_suspected);
            }
            Some(Origin::Outside { address: None }) if unrouted.is_none() => {
                unrouted = not_on_link(address, None, announcers);
            }
            _ => {}
        }

        let check = match (&conflict, &unrouted) {
            (Some(conflict), _) => Check::failed(Stage::Announce, conflict),
            (None, Some(unrouted)) => Check::unchecked(Stage::Announce, unrouted.clone()),
            (None, None) => announcement_check(address, announcers),
        };
        self.checks.insert(at, check);

        let outcome = self.check_connection(connection, origin, observed);
        match (outcome, conflict, unrouted) {
            (Outcome::NotReached(reason), _, Some(unrouted)) if reason.destination() == Some(address) => {
                Outcome::NotReached(Reason {
                    text: format!("{reason}: {unrouted}"),
                    ..unrouted
                })
            }
            (Outcome::NotReached(reason), ..) if !reason.is_suspected() => Outcome::NotReached(reason),
            (_, Some(conflict), _) => Outcome::NotReached(conflict),
            (outcome, None, _) => outcome,
        }
    }

    /// Why no node announces the address, if svcnet is responsible for it.
    pub(super) fn announcement_failure(&self) -> Option<Reason> {
        let (address, announcers) = self.announcers()?;
        if announcers.holders(address).next().is_some() || !bgp_routes(address, announcers).is_empty() {
            return None;
        }
        if let Some(reason) = address_in_use(address, announcers) {
            return Some(reason);
        }

        let service = self.facts.service.as_deref().unwrap_or_default();
        let last = self.cluster.announcers.get(service);
        if let Some(why) = last.and_then(|node| self.cluster.node_down(node)) {
            return Some(announcer_down(service, address, last.cloned(), &why).mark_suspected());
        }

        let causes: Vec<(&String, &Cause)> = states(address, announcers)
            .filter_map(|(node, state)| state.not_announced.as_ref().map(|cause| (node, cause)))
            .collect();
        if causes.iter().all(|(_, cause)| cause.is_one_of(HANDLED_ELSEWHERE)) {
            return None;
        }

        // A node that cannot be queried may be the announcer.
        if let Some(reason) = announcers.not_queried.values().next() {
            if !reason.is(ReasonKind::AgentSilent) {
                return None;
            }
            let subject = format!("none of the queried nodes announces {address}, and");
            return Some(reason.clone().with_subject(&subject).mark_suspected());
        }

        let why = causes
            .iter()
            .take(4)
            .map(|(node, cause)| format!("{node}: {}", cause.text))
            .collect::<Vec<_>>()
            .join("; ");
        let is_transient = causes.iter().any(|(_, cause)| cause.is_one_of(TRANSIENT));
        let reason = reason!(
            NotAnnounced,
            {service, address, why},
            "no node announces {address} of the Service {service} ({why})"
        )
        .hint("svcnet status; kubectl get events --field-selector involvedObject.kind=Service -A");
        Some(reason.mark_suspected_if(is_transient))
    }
}

/// The step for an address without a known fault.
fn announcement_check(address: IpAddr, announcers: &Announcers) -> Check {
    let holders: Vec<String> = announcers
        .holders(address)
        .map(|(node, links)| format!("{node} ({})", list(links)))
        .collect();
    let routes = bgp_routes(address, announcers);

    let text = match (holders.is_empty(), routes.is_empty()) {
        (false, false) => format!(
            "{address} is announced by {}, and advertised with BGP by {}",
            list(&holders),
            list(&routes)
        ),
        (false, true) => format!("{address} is announced by {}", list(&holders)),
        (true, false) => format!("{address} is advertised with BGP by {}", list(&routes)),
        (true, true) => {
            if let Some(reason) = announcers.not_queried.values().next() {
                return Check::unchecked(Stage::Announce, reason.clone());
            }
            let text =
                format!("svcnet does not announce {address}; another program must attract its traffic");
            return Check::not_checked(Stage::Announce, text);
        }
    };
    Check::ok(Stage::Announce, text)
}

fn states(address: IpAddr, announcers: &Announcers) -> impl Iterator<Item = (&String, &AddressState)> {
    announcers
        .states
        .iter()
        .filter_map(move |(node, state)| state.addresses.get(&address).map(|state| (node, state)))
}

/// Describes each node that advertises the address, and the routers that it advertises to.
fn bgp_routes(address: IpAddr, announcers: &Announcers) -> Vec<String> {
    announcers
        .advertisers(address)
        .map(|(node, routers)| format!("{node} (to {})", list(&routers)))
        .collect()
}

fn address_in_use(address: IpAddr, announcers: &Announcers) -> Option<Reason> {
    let (node, device) = states(address, announcers)
        .find_map(|(node, state)| state.foreign.as_ref().map(|device| (node, device)))?;
    let mac = &device.mac;
    let link = &device.link;

    let reason = reason!(
        AddressInUse,
        {address, mac, node, link},
        "another device uses the address {address}: {mac} responds for it on {link} of {node}"
    );
    Some(reason.hint(format!(
        "give that device another address, or remove {address} from the IPAddressPool"
    )))
}

/// Why the hosts in the subnet of an address that only BGP advertises do not reach it. Returns `None` if
/// `client` is not one of them.
fn not_on_link(address: IpAddr, client: Option<IpAddr>, announcers: &Announcers) -> Option<Reason> {
    if announcers.holders(address).next().is_some() || !announcers.not_queried.is_empty() {
        return None;
    }

    let (node, _) = announcers.advertisers(address).next()?;
    let networks = &announcers.states.get(node)?.networks;
    let network = networks
        .iter()
        .find(|network| network.contains(&address))?
        .trunc();

    if let Some(client) = client {
        let is_router = announcers
            .advertisers(address)
            .any(|(_, routers)| routers.contains(&client));
        if is_router || !network.contains(&client) {
            return None;
        }
    }

    let reason = reason!(
        AddressNotOnLink,
        {address, network: network.to_string()},
        "only BGP advertises {address}, and no node announces it to the hosts of its subnet {network}"
    );
    Some(reason.hint("add an L2Advertisement for the pool, or use a pool outside the nodes' subnets"))
}

fn outside_networks(address: IpAddr, announcers: &Announcers) -> Option<Reason> {
    let (node, _) = announcers.holders(address).next()?;
    let networks = &announcers.states.get(node)?.networks;

    // A host that has sent an ARP or NDP request for the address has a route to that link.
    let is_routed = states(address, announcers).any(|(_, state)| state.is_requested);
    let has_bgp_route = announcers.advertisers(address).next().is_some();
    if is_routed || has_bgp_route || networks.iter().any(|network| network.contains(&address)) {
        return None;
    }

    let networks: Vec<String> = networks
        .iter()
        .filter(|network| network.addr().is_ipv6() == address.is_ipv6())
        .map(|network| network.trunc().to_string())
        .collect();
    let reason = reason!(
        AddressOutsideNetworks,
        {address, node, networks},
        "{address} is not in a network of {node} ({}), so clients reach it only through a route to that link",
        list(&networks)
    );
    Some(reason.hint(
        "use free addresses of the nodes' network in the IPAddressPool, or route the pool to that network",
    ))
}
