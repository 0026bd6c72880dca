//! Compares the kernel's state with the desired one, and applies the differences.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_netlink::nft::{Family, Socket};
use svcnet_netlink::route::{MAIN, PROTOCOL_SVCNET, Route};
use svcnet_netlink::routing_rule::RoutingRule;
use svcnet_netlink::{Rtnl, rt, sysctl};

use super::desired::{Desired, desired, ruleset, table};

/// The default routes of our tables, and our rules.
type Routing = (BTreeSet<(u32, Route)>, BTreeSet<RoutingRule>);

fn observe(links: &mut Rtnl, routes: &[(u32, Route)]) -> Result<Routing, rt::Error> {
    let ours = routes
        .iter()
        .filter(|(table, route)| *table != MAIN && route.protocol == PROTOCOL_SVCNET);
    Ok((
        ours.copied().collect(),
        links.routing_rules()?.into_iter().collect(),
    ))
}

fn routing(desired: &Desired) -> Routing {
    let mut routing = Routing::default();
    for (family, uplinks) in &desired.0 {
        for uplink in uplinks {
            routing.0.insert((uplink.routing_table(), uplink.route(*family)));
            routing.1.extend(uplink.rules(*family));
        }
    }
    routing
}

/// What [`converge`] found.
pub(super) struct UplinkState {
    pub(super) uplinks: Desired,
    pub(super) changed: bool,
    /// All links with a default route.
    pub(super) links: BTreeSet<u32>,
}

pub(super) fn converge() -> anyhow::Result<UplinkState> {
    let mut rtnl = Rtnl::open()?;
    let routes = rtnl.default_routes()?;
    let links: BTreeSet<u32> = routes.iter().map(|(_, route)| route.link).collect();
    let mut names = BTreeMap::new();
    for link in links.iter().filter(|link| **link != 0) {
        names.extend(rtnl.link_at(*link)?.map(|found| (*link, found.name)));
    }
    let mut uplinks = desired(&routes, |link| names.get(&link).cloned());
    let is_strict = uplinks.0.contains_key(&Family::Ip) && checks_strictly();
    if is_strict {
        uplinks.0.remove(&Family::Ip);
    }
    let changed = apply(&mut rtnl, &routes, &uplinks)?;
    if is_strict {
        // The kernel would drop the replies, which arrive on a link that does not lead to their source.
        anyhow::bail!("the kernel checks source addresses strictly; set net.ipv4.conf.all.rp_filter=2");
    }
    Ok(UplinkState {
        uplinks,
        changed,
        links,
    })
}

/// Whether links drop packets whose source is reached through another link. The larger value of `all` and the link's own
/// applies, and new links inherit `default`.
fn checks_strictly() -> bool {
    let value = |of: &str| sysctl::read(&format!("net/ipv4/conf/{of}/rp_filter")).unwrap_or_default();
    let (all, default) = (value("all"), value("default"));
    all == "1" || (all == "0" && default == "1")
}

fn apply(links: &mut Rtnl, routes: &[(u32, Route)], wanted: &Desired) -> anyhow::Result<bool> {
    let (observed, desired) = (observe(links, routes)?, routing(wanted));
    let mut changed = observed != desired;
    for rule in observed.1.difference(&desired.1) {
        links.delete_routing_rule(*rule)?;
    }
    for (table, route) in observed.0.difference(&desired.0) {
        links.delete_route_in(*table, *route)?;
    }
    for (table, route) in desired.0.difference(&observed.0) {
        links.replace_route_in(*table, *route)?;
    }
    for rule in desired.1.difference(&observed.1) {
        links.add_routing_rule(*rule)?;
    }
    let mut socket = match Socket::open() {
        Err(error) if error.is_unsupported() && wanted.is_empty() => return Ok(changed),
        socket => socket?,
    };
    for family in [Family::Ip, Family::Ip6] {
        changed |= match wanted.0.get(&family) {
            Some(uplinks) => socket.ensure(&ruleset(family, uplinks))?,
            None => match socket.remove(&table(family)) {
                Err(error) if error.is_unsupported() => false,
                removed => removed?,
            },
        };
    }
    Ok(changed)
}

/// Whether [`cleanup`] has anything to delete.
pub fn is_there() -> anyhow::Result<bool> {
    let mut links = Rtnl::open()?;
    let routes = links.default_routes()?;
    if observe(&mut links, &routes)? != Routing::default() {
        return Ok(true);
    }
    match Socket::open().and_then(|mut socket| socket.has_any(table)) {
        Err(error) if error.is_unsupported() => Ok(false),
        found => Ok(found?),
    }
}

/// Deletes the tables, rules and routes, and returns whether any existed.
pub fn cleanup() -> anyhow::Result<bool> {
    let mut links = Rtnl::open()?;
    let routes = links.default_routes()?;
    apply(&mut links, &routes, &Desired::default())
}
