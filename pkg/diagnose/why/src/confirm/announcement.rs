//! Checks whether a node announces the LoadBalancer address that an external client connects to.

use std::net::IpAddr;

use svcnet_announcer::inspect::{AddressState, Cause};

use super::Confirmer;
use crate::check::{Check, Stage};
use crate::explain::Outcome;
use crate::journey::Announcers;
use crate::observations::Observations;
use crate::reason::{Reason, list, reason};
use crate::trace::{ConnectionPath, Origin, announcer_down};

/// Announcer causes that mean that another implementation handles the address.
const HANDLED_ELSEWHERE: [&str; 2] = ["other_class", "no_pool"];
/// Announcer causes that resolve within seconds.
const TRANSIENT: [&str; 2] = ["settling", "probing"];

impl<'a> Confirmer<'a> {
    fn announcers(&self) -> Option<(IpAddr, &'a Announcers)> {
        Some((self.facts.announced?, self.journeys?.announcers.as_ref()?))
    }

    pub(super) fn announced_connection(
        &mut self,
        connection: &ConnectionPath,
        origin: Option<&Origin>,
        seen: &Observations,
    ) -> Outcome {
        let Some((address, announcers)) = self.announcers() else {
            return self.connection(connection, origin, seen);
        };
        let at = self
            .checks
            .iter()
            .rposition(|check| check.stage == Stage::Frontend);
        let at = at.map_or(self.checks.len(), |at| at + 1);
        if let Some(reason) = self.unannounced() {
            self.checks.truncate(at);
            self.checks.push(Check::no(Stage::Announce, &reason));
            return Outcome::NotReached(reason);
        }

        // The node and the other device race to reply to clients.
        let conflict = address_in_use(address, announcers).map(Reason::suspected);
        let unrouted = outside_networks(address, announcers);
        let holders = announcers.holders(address);
        let holders: Vec<String> = holders
            .map(|(node, links)| format!("{node} ({})", list(links)))
            .collect();
        let routes = bgp_routes(address, announcers);
        let check = match (&conflict, &unrouted, announcers.unasked.values().next()) {
            (Some(conflict), ..) => Check::no(Stage::Announce, conflict),
            (_, Some(unrouted), _) => Check::doubt(Stage::Announce, unrouted.clone()),
            _ if !holders.is_empty() && !routes.is_empty() => Check::ok(
                Stage::Announce,
                format!(
                    "{address} is announced by {}, and advertised with BGP by {}",
                    list(&holders),
                    list(&routes)
                ),
            ),
            _ if !holders.is_empty() => Check::ok(
                Stage::Announce,
                format!("{address} is announced by {}", list(&holders)),
            ),
            _ if !routes.is_empty() => Check::ok(
                Stage::Announce,
                format!("{address} is advertised with BGP by {}", list(&routes)),
            ),
            (.., Some(unasked)) => Check::doubt(Stage::Announce, unasked.clone()),
            _ => Check::unseen(
                Stage::Announce,
                format!("svcnet does not announce {address}; another program must attract its traffic"),
            ),
        };
        self.checks.insert(at, check);

        match (self.connection(connection, origin, seen), conflict, unrouted) {
            (Outcome::NotReached(reason), _, Some(unrouted))
                if reason.details["to"] == address.to_string() =>
            {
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
    pub(super) fn unannounced(&self) -> Option<Reason> {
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
            return Some(announcer_down(service, address, last.cloned(), &why).suspected());
        }
        let causes = states(address, announcers)
            .filter_map(|(node, state)| Some((node, state.not_announced.as_ref()?)));
        let causes: Vec<(&String, &Cause)> = causes.collect();
        if causes
            .iter()
            .all(|(_, cause)| HANDLED_ELSEWHERE.contains(&&*cause.name))
        {
            return None;
        }
        // A node that cannot be queried may be the announcer.
        if let Some(unasked) = announcers.unasked.values().next() {
            let is_silent = unasked.kind == "AgentSilent";
            let reason = unasked
                .clone()
                .about(&format!("none of the queried nodes announces {address}, and"));
            return is_silent.then(|| reason.suspected());
        }

        let why: Vec<String> = causes
            .iter()
            .take(4)
            .map(|(node, cause)| format!("{node}: {}", cause.text))
            .collect();
        let why = why.join("; ");
        let reason = reason!("NotAnnounced", {service, address, why}, "no node announces {address} of the Service {service} ({why})");
        let reason =
            reason.hint("svcnet status; kubectl get events --field-selector involvedObject.kind=Service -A");
        let is_transient = causes.iter().any(|(_, cause)| TRANSIENT.contains(&&*cause.name));
        Some(if is_transient { reason.suspected() } else { reason })
    }
}

fn states(address: IpAddr, announcers: &Announcers) -> impl Iterator<Item = (&String, &AddressState)> {
    let all = announcers.states.iter();
    all.filter_map(move |(node, state)| Some((node, state.addresses.get(&address)?)))
}

/// Each node that advertises the address, with its routers.
fn bgp_routes(address: IpAddr, announcers: &Announcers) -> Vec<String> {
    let advertisers = announcers.advertisers(address);
    advertisers
        .map(|(node, routers)| format!("{node} (to {})", list(&routers)))
        .collect()
}

fn address_in_use(address: IpAddr, announcers: &Announcers) -> Option<Reason> {
    let (node, device) =
        states(address, announcers).find_map(|(node, state)| Some((node, state.foreign.as_ref()?)))?;
    let (mac, link) = (&device.mac, &device.link);
    let reason = reason!(
        "AddressInUse",
        {address, mac, node, link},
        "another device uses the address {address}: {mac} responds for it on {link} of {node}"
    );
    Some(reason.hint(format!(
        "give that device another address, or remove {address} from the IPAddressPool"
    )))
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
    let of_family = networks
        .iter()
        .filter(|network| network.addr().is_ipv6() == address.is_ipv6());
    let networks: Vec<String> = of_family.map(|network| network.trunc().to_string()).collect();
    let reason = reason!(
        "AddressOutsideNetworks",
        {address, node, networks},
        "{address} is not in a network of {node} ({}), so clients reach it only through a route to that link",
        list(&networks)
    );
    Some(reason.hint(
        "use free addresses of the nodes' network in the IPAddressPool, or route the pool to that network",
    ))
}
