//! Computes the routes and rules for replies from the host's routes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use svcnet_model::wellknown::OWN_LINKS;
use svcnet_netlink::link::{Kind, Link};
use svcnet_netlink::nft::Family;
use svcnet_netlink::route::{MAIN, PROTOCOL_KERNEL, PROTOCOL_SVCNET, Route};
use svcnet_netlink::routing_rule::RoutingRule;

use crate::model::is_link_local;

/// The base routing table number, to which the link index is added.
const ROUTING_TABLES: u32 = 115_000;
/// The priority of the rules, unless another program has a rule before it.
const PRIORITY: u32 = 115;

/// A link whose replies might otherwise leave through another link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Uplink {
    pub(super) link: u32,
    pub(super) name: String,
    /// The routes in the uplink's table, which are the host's routes through that link.
    pub(super) routes: Vec<Route>,
}

/// The uplinks by family, because IPv4 and IPv6 routes and rules are independent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Desired {
    pub(super) by_family: BTreeMap<Family, BTreeSet<Uplink>>,
}

impl Desired {
    pub(super) fn is_empty(&self) -> bool {
        self.by_family.is_empty()
    }
}

impl fmt::Display for Desired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: BTreeSet<&str> = self
            .by_family
            .values()
            .flatten()
            .map(|uplink| &*uplink.name)
            .collect();
        let names: Vec<&str> = names.into_iter().collect();
        f.write_str(&names.join(" "))
    }
}

/// Whether a link is a VPN's, or another tunnel. IPIP links carry the pod traffic of other container
/// networks.
pub(super) fn is_tunnel(link: &Link) -> bool {
    link.no_arp && link.kind != Kind::Other("ipip".to_string()) && !OWN_LINKS.contains(&link.name.as_str())
}

/// Whether a routing table is that of an uplink.
pub(super) fn is_own_table(table: u32) -> bool {
    table
        .checked_sub(ROUTING_TABLES)
        .is_some_and(|link| u16::try_from(link).is_ok())
}

/// Computes the uplinks. `routes` holds the routes of all tables.
pub(super) fn desired(routes: &[(u32, Route)], links: &[Link]) -> Desired {
    let mut desired = Desired::default();
    for family in [Family::Ip, Family::Ip6] {
        let mut routes: Vec<(u32, Route)> = routes
            .iter()
            .filter(|(table, route)| is_host_route(family, *table, route))
            .copied()
            .collect();
        // Sort the main table first, and the best route first within each table.
        routes.sort_by_key(|(table, route)| (*table != MAIN, route.metric, *table));

        let uplinks = uplinks(family, &routes, links);
        if !uplinks.is_empty() {
            desired.by_family.insert(family, uplinks);
        }
    }

    desired
}

/// Whether a route is the host's own, rather than a copy in one of our tables. Ignores link-local routes.
fn is_host_route(family: Family, table: u32, route: &Route) -> bool {
    let address = route.destination.addr();
    Family::of(address) == family
        && !is_link_local(address)
        && (table == MAIN || route.protocol != PROTOCOL_SVCNET)
}

/// Whether a route diverts packets from the main table's default route.
fn diverts(table: u32, route: &Route, tunnels: &BTreeSet<u32>) -> bool {
    let length = route.destination.prefix_len();
    let is_into_tunnel = length > 0 && route.protocol != PROTOCOL_KERNEL && tunnels.contains(&route.link);
    table != MAIN || length == 1 || is_into_tunnel
}

fn is_connected_network(route: &Route) -> bool {
    route.protocol == PROTOCOL_KERNEL && route.destination.prefix_len() < route.destination.max_prefix_len()
}

fn uplinks(family: Family, routes: &[(u32, Route)], links: &[Link]) -> BTreeSet<Uplink> {
    let tunnels: BTreeSet<u32> = links
        .iter()
        .filter(|link| is_tunnel(link))
        .map(|link| link.index)
        .collect();
    // A multipath route (link 0) is deliberate load balancing.
    let default_link = routes
        .iter()
        .find(|(table, route)| *table == MAIN && route.destination.prefix_len() == 0)
        .map(|(_, route)| route.link)
        .filter(|link| *link != 0);
    let diverting: BTreeSet<u32> = routes
        .iter()
        .filter(|(table, route)| diverts(*table, route, &tunnels))
        .map(|(_, route)| route.link)
        .collect();

    let mut uplinks = BTreeSet::new();
    for link in links {
        let is_inner = link.loopback || OWN_LINKS.contains(&link.name.as_str());
        if is_inner || source(family, link.index).is_none() {
            continue;
        }

        let own: Vec<(u32, Route)> = routes
            .iter()
            .filter(|(_, route)| route.link == link.index)
            .copied()
            .collect();
        let is_diverted = diverting.iter().any(|other| *other != link.index);
        let has_lost_default =
            is_diverted || default_link.is_some_and(|default_link| tunnels.contains(&default_link));
        let default = default_route(&own, has_lost_default);

        let is_secondary =
            default.is_some() && default_link.is_some_and(|default_link| default_link != link.index);
        let has_network = own.iter().any(|(_, route)| is_connected_network(route));
        let has_clients = default.is_some() || (has_network && !link.is_inner_bridge(links));
        if is_secondary || (is_diverted && has_clients) {
            uplinks.insert(Uplink {
                link: link.index,
                name: link.name.clone(),
                routes: table_routes(&own, default),
            });
        }
    }

    uplinks
}

/// The default route of a link among its `routes`. OpenVPN overrides it with two /1 routes, or replaces it
/// and leaves only a host route to its server; the latter counts if the link `has_lost_default`.
fn default_route(routes: &[(u32, Route)], has_lost_default: bool) -> Option<Route> {
    let routes = routes.iter().map(|(_, route)| route);
    let default = routes.clone().find(|route| route.destination.prefix_len() == 0);
    let half = routes.clone().find(|route| route.destination.prefix_len() == 1);
    let to_server = routes.clone().find(|route| {
        let is_host = route.destination.prefix_len() == route.destination.max_prefix_len();
        has_lost_default && is_host && route.gateway.is_some() && route.protocol != PROTOCOL_SVCNET
    });

    let route = default.or(half).or(to_server)?;
    let destination = IpNet::new(route.destination.addr(), 0).ok()?.trunc();
    Some(Route {
        destination,
        ..*route
    })
}

/// The best route to each destination, in the form in which the kernel reports svcnet's.
fn table_routes(routes: &[(u32, Route)], default: Option<Route>) -> Vec<Route> {
    let mut seen = BTreeSet::new();
    let mut copies = Vec::new();
    for route in default.iter().chain(routes.iter().map(|(_, route)| route)) {
        if !seen.insert(route.destination) {
            continue;
        }

        let copy = match route.gateway {
            Some(gateway) => Route::via(route.destination, gateway, route.link),
            None => Route::on_link(route.destination, route.link),
        };
        copies.push(Route {
            mtu: route.mtu,
            ..copy
        });
    }

    // Linux 6.18 and earlier refuse `onlink` if the main table reaches an IPv6 gateway over another link.
    // Without the flag, the most specific route to the gateway must have no gateway itself.
    let table = copies.clone();
    for copy in &mut copies {
        if let Some(gateway @ IpAddr::V6(_)) = copy.gateway {
            copy.onlink = table
                .iter()
                .filter(|route| route.destination.contains(&gateway))
                .max_by_key(|route| route.destination.prefix_len())
                .is_none_or(|route| route.gateway.is_some());
        }
    }
    copies
}

/// The source address that represents a link while a reply is routed. No packet leaves the host with it:
/// 240.0.0.0/4 is reserved, and the other network is svcnet's own.
pub fn source(family: Family, link: u32) -> Option<IpAddr> {
    let link = u16::try_from(link).ok()?;
    let [high, low] = link.to_be_bytes();
    Some(match family {
        Family::Ip => Ipv4Addr::new(240, 115, high, low).into(),
        Family::Ip6 => Ipv6Addr::new(0xfd73, 0x7663, 0x6e65, 0xfffe, 0, 0, 0, link).into(),
    })
}

/// The priority of the rules, given the priority of another program's first rule.
///
/// A rule added without a priority, as wg-quick does, gets the number just below the first existing rule, so
/// our rules then move ahead of it. They avoid 0 as long as possible, because later rules would also get 0
/// and be evaluated in the wrong order.
pub(super) fn priority(first_foreign: Option<u32>) -> u32 {
    first_foreign.map_or(PRIORITY, |first| first.saturating_sub(1).min(PRIORITY))
}

impl Uplink {
    pub(super) fn routing_table(&self) -> u32 {
        ROUTING_TABLES + self.link
    }

    /// The policy routing rule. A reply without a route in the table falls through to the host's rules.
    pub(super) fn rule(&self, family: Family, priority: u32) -> Option<RoutingRule> {
        Some(RoutingRule {
            priority,
            source: source(family, self.link)?,
            table: self.routing_table(),
            without_default: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETH2: u32 = 2;
    const ETH3: u32 = 3;
    const ETH4: u32 = 4;
    const TUNNEL: u32 = 5;
    const DOCKER: u32 = 6;
    /// The link of a multipath route.
    const MULTIPATH: u32 = 0;
    /// `RTPROT_BOOT`, the protocol of routes that `ip route` adds.
    const PROTOCOL_BOOT: u8 = 3;

    fn link(index: u32) -> Link {
        Link {
            index,
            name: format!("link{index}"),
            mac: None,
            mtu: 1500,
            up: true,
            lower_up: true,
            loopback: false,
            no_arp: index == TUNNEL,
            master: None,
            lower: None,
            peer_netns: None,
            kind: if index == DOCKER {
                Kind::Bridge
            } else {
                Kind::Device
            },
            port: None,
        }
    }

    /// A route of the host, in the main table unless it is moved.
    #[derive(Debug, Clone, Copy)]
    struct HostRoute {
        table: u32,
        route: Route,
    }

    impl HostRoute {
        fn in_table(self, table: u32) -> Self {
            Self { table, ..self }
        }
    }

    fn on_link(destination: &str, link: u32) -> HostRoute {
        let route = Route {
            protocol: PROTOCOL_BOOT,
            ..Route::on_link(destination.parse().unwrap(), link)
        };
        HostRoute { table: MAIN, route }
    }

    fn via(destination: &str, gateway: &str, link: u32) -> HostRoute {
        let mut host_route = on_link(destination, link);
        host_route.route.gateway = Some(gateway.parse().unwrap());
        host_route
    }

    /// The kernel's route to the network of an address.
    fn connected(destination: &str, link: u32) -> HostRoute {
        let mut host_route = on_link(destination, link);
        host_route.route.protocol = PROTOCOL_KERNEL;
        host_route
    }

    fn lan_default() -> HostRoute {
        via("0.0.0.0/0", "10.0.0.1", ETH2)
    }

    fn lan() -> HostRoute {
        connected("10.0.0.0/24", ETH2)
    }

    fn docker() -> HostRoute {
        connected("172.17.0.0/16", DOCKER)
    }

    /// The uplinks of a host with these routes, which are listed in order of preference.
    fn uplinks_for(host_routes: &[HostRoute]) -> Vec<Uplink> {
        let mut routes = Vec::new();
        for (metric, &HostRoute { table, route }) in (0..).zip(host_routes) {
            routes.push((table, Route { metric, ..route }));
        }
        let links = [ETH2, ETH3, ETH4, TUNNEL, DOCKER].map(link);

        desired(&routes, &links)
            .by_family
            .into_values()
            .flatten()
            .collect()
    }

    /// An uplink whose table has svcnet's copies of these routes.
    fn uplink(index: u32, host_routes: &[HostRoute]) -> Uplink {
        let routes = host_routes
            .iter()
            .map(|HostRoute { route, .. }| match route.gateway {
                Some(gateway) => Route::via(route.destination, gateway, route.link),
                None => Route::on_link(route.destination, route.link),
            });

        Uplink {
            link: index,
            name: link(index).name,
            routes: routes.collect(),
        }
    }

    fn lan_uplink() -> Uplink {
        uplink(ETH2, &[lan_default(), lan()])
    }

    #[test]
    fn ordinary_hosts_have_no_uplinks() {
        for routes in [
            vec![],
            vec![lan_default(), lan(), docker(), via("0.0.0.0/0", "10.0.0.2", ETH2)],
            vec![
                lan_default(),
                lan(),
                connected("192.0.2.0/24", ETH3),
                via("198.51.100.0/24", "192.0.2.1", ETH3),
            ],
            vec![lan_default(), lan(), connected("10.8.0.0/24", TUNNEL)],
            vec![on_link("0.0.0.0/0", TUNNEL), lan()],
            vec![
                on_link("0.0.0.0/0", MULTIPATH),
                via("0.0.0.0/0", "192.0.2.1", ETH3),
            ],
        ] {
            assert!(uplinks_for(&routes).is_empty(), "{routes:?}");
        }
    }

    #[test]
    fn other_links_with_default_routes_are_uplinks() {
        let second = via("0.0.0.0/0", "192.0.2.1", ETH3);
        assert_eq!(uplinks_for(&[lan_default(), second]), [uplink(ETH3, &[second])]);

        let first_v6 = via("::/0", "fe80::1", ETH2);
        let second_v6 = via("::/0", "fe80::2", ETH3);
        assert_eq!(
            uplinks_for(&[lan_default(), first_v6, second_v6]),
            [uplink(ETH3, &[second_v6])]
        );

        let other_table = via("0.0.0.0/0", "192.0.2.9", ETH3).in_table(101);
        assert_eq!(
            uplinks_for(&[lan_default(), lan(), other_table, second]),
            [lan_uplink(), uplink(ETH3, &[second])]
        );
    }

    #[test]
    fn a_vpn_makes_the_other_links_uplinks() {
        let second_lan = connected("192.0.2.0/24", ETH3);
        let wg_quick = on_link("0.0.0.0/0", TUNNEL).in_table(51820);
        assert_eq!(
            uplinks_for(&[lan_default(), lan(), docker(), second_lan, wg_quick]),
            [
                lan_uplink(),
                uplink(ETH3, &[second_lan]),
                uplink(TUNNEL, &[wg_quick])
            ]
        );

        let lower_half = on_link("0.0.0.0/1", TUNNEL);
        let upper_half = on_link("128.0.0.0/1", TUNNEL);
        assert_eq!(
            uplinks_for(&[lan_default(), lan(), lower_half, upper_half])[0],
            lan_uplink()
        );

        let lan_through_vpn = on_link("10.0.0.0/24", TUNNEL).in_table(52);
        assert_eq!(
            uplinks_for(&[lan_default(), lan(), lan_through_vpn]),
            [lan_uplink()]
        );

        let split_tunnel = via("203.0.113.0/24", "10.8.0.1", TUNNEL);
        assert_eq!(uplinks_for(&[lan_default(), lan(), split_tunnel]), [lan_uplink()]);

        // The VPN replaces the default route, and leaves a host route to its server.
        let vpn_default = via("0.0.0.0/0", "10.8.0.1", TUNNEL);
        let to_server = via("198.51.100.7/32", "10.0.0.1", ETH2);
        assert_eq!(
            uplinks_for(&[vpn_default, lan(), to_server]),
            [uplink(ETH2, &[lan_default(), lan(), to_server])]
        );
    }

    #[test]
    fn the_rules_precede_those_of_other_programs() {
        assert_eq!(priority(None), 115);
        assert_eq!(priority(Some(5210)), 115);
        assert_eq!(priority(Some(113)), 112);
        assert_eq!(priority(Some(0)), 0);
    }
}
