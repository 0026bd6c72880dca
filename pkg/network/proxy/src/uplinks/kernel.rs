//! Compares the kernel's state with the desired one, and applies the differences.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use svcnet_netlink::link::Link;
use svcnet_netlink::nft::{Batch, Contents, Family, Socket};
use svcnet_netlink::route::{LOCAL, MAIN, PROTOCOL_KERNEL, PROTOCOL_SVCNET, Route};
use svcnet_netlink::routing_rule::RoutingRule;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, rt, sysctl};

use super::desired::{Desired, desired, is_own_table, is_tunnel, priority, source};
use super::table::{SETS, contents, ruleset, table};
use crate::model::FrontendKey;

/// Maximum number of routes read for each link and table, besides default and connected routes. A host may
/// have a full BGP table.
const ROUTES_MAX: usize = 1024;
/// The kernel uses the maximum of this and the link's own value: 1 is strict, 2 is loose.
pub(super) const RP_FILTER: &str = "net/ipv4/conf/all/rp_filter";

/// The routes of our tables, and our rules.
#[derive(Debug, Default, PartialEq, Eq)]
struct Routing {
    routes: BTreeSet<(u32, Route)>,
    rules: BTreeSet<RoutingRule>,
}

/// The result of [`converge`].
pub(super) struct UplinkState {
    pub(super) uplinks: Desired,
    pub(super) changed: bool,
    /// The indexes of the links with relevant routes: default routes, routes in other tables, and uplink
    /// routes.
    pub(super) links: BTreeSet<u32>,
    pub(super) tunnels: BTreeSet<u32>,
}

/// `served` are the frontends that sockets of this process serve. Without `sysctls`, strict reverse path
/// filtering is an error.
pub(super) fn converge(
    served: &BTreeSet<FrontendKey>,
    sysctls: Option<&Sysctls>,
) -> anyhow::Result<UplinkState> {
    let mut rtnl = Rtnl::open()?;
    let routes = read_routes(&mut rtnl)?;
    let links = rtnl.links()?;
    let mut uplinks = desired(&routes, &links);
    let mut socket = open_tables()?;
    if socket.is_none() {
        uplinks = Desired::default();
    }

    let accepted = if uplinks.by_family.contains_key(&Family::Ip) {
        accept_asymmetric_paths(&mut rtnl, &links, sysctls)
    } else {
        Ok(())
    };
    if accepted.is_err() {
        uplinks.by_family.remove(&Family::Ip);
    }

    let changed = apply(&mut rtnl, socket.as_mut(), &routes, &uplinks, served)?;
    if let Some(sysctls) = sysctls
        && !uplinks.by_family.contains_key(&Family::Ip)
    {
        sysctls.restore(&[RP_FILTER])?;
    }
    accepted?;

    Ok(UplinkState {
        uplinks,
        changed,
        links: routes
            .iter()
            .filter(|(table, route)| *table != MAIN || route.destination.prefix_len() <= 1)
            .map(|(_, route)| route.link)
            .collect(),
        tunnels: links
            .iter()
            .filter(|link| is_tunnel(link))
            .map(|link| link.index)
            .collect(),
    })
}

/// Returns `None` if the kernel lacks nf_tables.
fn open_tables() -> anyhow::Result<Option<Socket>> {
    let probed = Socket::open().and_then(|mut socket| {
        socket.generation()?;
        Ok(socket)
    });

    match probed {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if error.is_unsupported() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn read_routes(rtnl: &mut Rtnl) -> Result<Vec<(u32, Route)>, rt::Error> {
    let mut counts: BTreeMap<(u32, u32), usize> = BTreeMap::new();
    rtnl.routes_where(move |table, route| {
        let is_essential =
            route.destination.prefix_len() <= 1 || route.protocol == PROTOCOL_KERNEL || is_own_table(table);
        let count = counts.entry((table, route.link)).or_default();
        *count += 1;
        table != LOCAL && (is_essential || *count <= ROUTES_MAX)
    })
}

/// Strict reverse path filtering would drop the requests, whose source is routed through another link, and
/// the replies, whose source represents a link. Loose filtering only needs any route to those.
fn accept_asymmetric_paths(rtnl: &mut Rtnl, links: &[Link], sysctls: Option<&Sysctls>) -> anyhow::Result<()> {
    // New links inherit `default`.
    let filters: Vec<ReversePathFilter> = links
        .iter()
        .map(|link| link.name.as_str())
        .chain(["all", "default"])
        .map(rp_filter)
        .collect();

    let is_filtering = filters.iter().any(|filter| *filter != ReversePathFilter::Off);
    if is_filtering
        && let Some(source) = source(Family::Ip, 1)
        && !matches!(rtnl.route_to(source), Ok(Some(_)))
    {
        bail!("reverse path filtering needs a route to 240.115.0.0/16, such as a default route");
    }

    if filters.contains(&ReversePathFilter::Strict) && rp_filter("all") != ReversePathFilter::Loose {
        let Some(sysctls) = sysctls else {
            bail!("reverse path filtering is strict; set net.ipv4.conf.all.rp_filter=2");
        };
        sysctls.set(RP_FILTER, "2")?;
        tracing::info!(
            "set net.ipv4.conf.all.rp_filter=2: strict reverse path filtering drops requests that arrive \
             on a link other than the one that the host's routes select"
        );
    }

    Ok(())
}

/// A value of the sysctl `rp_filter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReversePathFilter {
    Off,
    Strict,
    Loose,
}

fn rp_filter(link: &str) -> ReversePathFilter {
    match sysctl::read(&format!("net/ipv4/conf/{link}/rp_filter")).as_deref() {
        Ok("1") => ReversePathFilter::Strict,
        Ok("2") => ReversePathFilter::Loose,
        _ => ReversePathFilter::Off,
    }
}

fn observe(rtnl: &mut Rtnl, routes: &[(u32, Route)]) -> Result<Routing, rt::Error> {
    Ok(Routing {
        routes: routes
            .iter()
            .filter(|(table, route)| is_own_table(*table) && route.protocol == PROTOCOL_SVCNET)
            .copied()
            .collect(),
        rules: rtnl.routing_rules()?.into_iter().collect(),
    })
}

fn routing(rtnl: &mut Rtnl, desired: &Desired) -> Result<Routing, rt::Error> {
    let mut routing = Routing::default();
    for (family, uplinks) in &desired.by_family {
        let first_foreign = rtnl.first_foreign_rule(*family == Family::Ip6)?;
        let priority = priority(first_foreign);
        for uplink in uplinks {
            routing
                .routes
                .extend(uplink.routes.iter().map(|route| (uplink.routing_table(), *route)));
            if let Some(rule) = uplink.rule(*family, priority) {
                routing.rules.insert(rule);
            }
        }
    }
    Ok(routing)
}

/// Adds before it deletes, so that replies always have a route.
fn apply(
    rtnl: &mut Rtnl,
    socket: Option<&mut Socket>,
    routes: &[(u32, Route)],
    desired_uplinks: &Desired,
    served: &BTreeSet<FrontendKey>,
) -> anyhow::Result<bool> {
    let observed = observe(rtnl, routes)?;
    let desired = routing(rtnl, desired_uplinks)?;
    let mut changed = observed != desired;

    // A gateway needs the route to its network.
    let mut missing: Vec<_> = desired.routes.difference(&observed.routes).collect();
    missing.sort_by_key(|(_, route)| route.gateway.is_some());
    for (table, route) in missing {
        match rtnl.replace_route_in(*table, *route) {
            // A route that is about to be deleted may still hide the gateway's network.
            Err(_) if route.gateway.is_some() && !route.onlink => {
                let mut route = *route;
                route.onlink = true;
                rtnl.replace_route_in(*table, route)?;
            }
            result => result?,
        }
    }
    for rule in desired.rules.difference(&observed.rules) {
        rtnl.add_routing_rule(*rule)?;
    }

    if let Some(socket) = socket {
        for family in [Family::Ip, Family::Ip6] {
            changed |= apply_table(socket, family, desired_uplinks, served)?;
        }
    }

    for rule in observed.rules.difference(&desired.rules) {
        rtnl.delete_routing_rule(*rule)?;
    }

    let replaced: BTreeSet<_> = desired
        .routes
        .iter()
        .map(|(table, route)| (*table, route.destination, route.metric))
        .collect();
    for (table, route) in &observed.routes {
        if !replaced.contains(&(*table, route.destination, route.metric)) {
            rtnl.delete_route_in(*table, *route)?;
        }
    }

    Ok(changed)
}

/// Returns whether the table was created or removed.
fn apply_table(
    socket: &mut Socket,
    family: Family,
    desired_uplinks: &Desired,
    served: &BTreeSet<FrontendKey>,
) -> anyhow::Result<bool> {
    let table = table(family);
    let Some(uplinks) = desired_uplinks.by_family.get(&family) else {
        return match socket.remove(&table) {
            Ok(removed) => Ok(removed),
            Err(error) if error.is_unsupported() => Ok(false),
            Err(error) => Err(error.into()),
        };
    };

    let ruleset = ruleset(family, uplinks);
    let mut batch = Batch::new();
    let is_intact = ruleset.holds(socket, |_| false)?;
    let observed = if is_intact {
        socket.contents(&table, &SETS)?
    } else {
        batch.remove_table(&table);
        ruleset.create(&mut batch);
        Contents::default()
    };

    for change in contents(family, served).changes_from(&observed) {
        batch.change(&table, &change);
    }
    socket.commit(batch)?;
    Ok(!is_intact)
}

/// Whether [`cleanup`] has anything to delete.
pub fn exists() -> anyhow::Result<bool> {
    let mut rtnl = Rtnl::open()?;
    let routes = read_routes(&mut rtnl)?;
    if observe(&mut rtnl, &routes)? != Routing::default() {
        return Ok(true);
    }

    match open_tables()? {
        Some(mut socket) => Ok(socket.has_any(table)?),
        None => Ok(false),
    }
}

/// Deletes the tables, rules and routes, and returns whether any existed.
pub fn cleanup() -> anyhow::Result<bool> {
    let mut rtnl = Rtnl::open()?;
    let routes = read_routes(&mut rtnl)?;
    let mut socket = open_tables()?;

    apply(
        &mut rtnl,
        socket.as_mut(),
        &routes,
        &Desired::default(),
        &BTreeSet::new(),
    )
}
