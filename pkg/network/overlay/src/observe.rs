//! Reads the overlay's objects, and what it depends on, from the kernel.

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::{BRIDGE_NAME, OWN_LINKS, VXLAN_NAME};
use svcnet_netlink::link::{Kind, Link};
use svcnet_netlink::route::{PROTOCOL_KERNEL, PROTOCOL_SVCNET, Route, RouteFilter};
use svcnet_netlink::rt::{Answer, Shared, Socket};
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::underlay::{self, NoUnderlay};
use svcnet_netlink::{Rtnl, nft, rt, sysctl};

use crate::desired::{Desired, Entry, Facts, IPV6_FORWARD, RouteLink, accept_ra};
use crate::plan::{Observed, ObservedLink, UnexpectedRoute};
use crate::tunnels::Channel;
use crate::{Config, Kernel, KernelError, Mode, masquerade};

/// `RTPROT_RA`: routes from router advertisements.
const PROTOCOL_ADVERTISED: u8 = 9;

/// Whether this host forwarded IPv6 before svcnet started. If so, it ignores router advertisements
/// deliberately.
pub fn is_router(sysctls: &Sysctls) -> bool {
    let forwards = sysctl::read(IPV6_FORWARD).is_ok_and(|value| value == "1");
    forwards && !sysctls.previous_values().contains_key(IPV6_FORWARD)
}

/// Reads the state that the overlay depends on, on a host that is not a router itself.
pub fn facts<'a, S: Socket>(
    config: &'a Config,
    rt: &'a mut Rtnl<S>,
) -> Answer<'a, S, Result<Facts, NoUnderlay>> {
    facts_of(config, false, rt)
}

/// Reads the state that the overlay depends on. For `is_router`, see [`is_router`].
pub fn facts_of<'a, S: Socket>(
    config: &'a Config,
    is_router: bool,
    rt: &'a mut Rtnl<S>,
) -> Answer<'a, S, Result<Facts, NoUnderlay>> {
    rt.run(|mut rt| async move { read_facts(config, is_router, &mut rt).await })
}

async fn read_facts(
    config: &Config,
    is_router: bool,
    rt: &mut Rtnl<Shared>,
) -> Result<Result<Facts, NoUnderlay>, rt::Error> {
    let underlay = match underlay::find(rt, &config.underlay, &OWN_LINKS).await? {
        Ok(underlay) => underlay,
        Err(error) => return Ok(Err(error)),
    };

    let gateways = match rt.link(BRIDGE_NAME).await?.filter(|bridge| bridge.up) {
        Some(bridge) => rt.addresses(Some(bridge.index)).await?,
        None => Vec::new(),
    };
    let routes = routes(rt, None, None).await?;
    let links = rt.links().await?;
    let addresses = rt.addresses(Some(underlay.link)).await?;

    let on_link = match config.mode {
        Mode::Direct | Mode::Auto => routes
            .iter()
            .filter(|route| route.link == underlay.link)
            .filter_map(on_link_net)
            .collect(),
        Mode::Vxlan | Mode::Wireguard => Vec::new(),
    };

    let mut foreign = Vec::new();
    for route in &routes {
        if is_foreign(config, route)
            && let Some(link) = links.iter().find(|link| link.index == route.link)
            && !OWN_LINKS.contains(&link.name.as_str())
        {
            foreign.push((route.destination, link.name.clone()));
        }
    }

    let advertised = links_needing_advertisements(underlay.link, is_router, links, &routes, rt).await?;

    Ok(Ok(Facts {
        addresses: addresses.iter().map(|address| address.net.addr()).collect(),
        on_link,
        gateways: gateways.into_iter().map(|address| address.net.addr()).collect(),
        foreign,
        advertised,
        corrupts: false,
        underlay,
    }))
}

async fn routes(
    rt: &mut Rtnl<Shared>,
    protocol: Option<u8>,
    link: Option<u32>,
) -> Result<Vec<Route>, rt::Error> {
    rt.routes(RouteFilter { protocol, link }).await
}

/// Whether another program has set a route into the pod networks.
pub(crate) fn is_foreign(config: &Config, route: &Route) -> bool {
    route.protocol != PROTOCOL_SVCNET
        && config
            .cluster_cidr
            .iter()
            .any(|pods| pods.contains(&route.destination))
}

/// The links whose router advertisements the kernel ignores once it forwards: the underlay and physical
/// links, whose router may still be down, and links with an autoconfigured address or route. Other links,
/// such as those to containers, must not add routes to the node.
async fn links_needing_advertisements(
    underlay: u32,
    is_router: bool,
    links: Vec<Link>,
    routes: &[Route],
    rt: &mut Rtnl<Shared>,
) -> Result<Vec<String>, rt::Error> {
    let autoconfigured = rt.autoconfigured().await?;

    let mut names = Vec::new();
    for link in links {
        let is_physical = link.kind == Kind::Device && !link.loopback && link.master.is_none();
        let needs_advertisements = link.index == underlay
            || (is_physical && !is_router)
            || autoconfigured.contains(&link.index)
            || routes
                .iter()
                .any(|route| route.link == link.index && route.protocol == PROTOCOL_ADVERTISED);
        if !needs_advertisements || OWN_LINKS.contains(&link.name.as_str()) {
            continue;
        }

        if sysctl::read(&accept_ra(&link.name)).is_ok_and(|value| value == "1") {
            names.push(link.name);
        }
    }
    Ok(names)
}

/// The network that a route declares on-link, whether derived from an address on the link or added by the
/// operator. A default route without a gateway belongs to a point-to-point link.
pub(crate) fn on_link_net(route: &Route) -> Option<IpNet> {
    let net = route.destination;
    let is_on_link = route.gateway.is_none() && route.protocol != PROTOCOL_SVCNET && net.prefix_len() > 0;
    if !is_on_link || is_link_local(net) {
        return None;
    }
    Some(net)
}

/// Indices of the links that entries are on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Links {
    pub vxlan: Option<u32>,
    pub underlay: u32,
    pub bridge: Option<u32>,
    /// The WireGuard links, in the order of [`Channel::ALL`].
    pub wireguard: [Option<u32>; 3],
}

impl Links {
    pub fn read<'a, S: Socket>(rt: &'a mut Rtnl<S>, facts: &'a Facts) -> Answer<'a, S, Self> {
        rt.run(|mut rt| async move {
            let mut wireguard = [None; 3];
            for (index, channel) in wireguard.iter_mut().zip(Channel::ALL) {
                *index = rt.link(channel.link()).await?.map(|link| link.index);
            }
            Ok(Self {
                wireguard,
                vxlan: rt.link(VXLAN_NAME).await?.map(|link| link.index),
                underlay: facts.underlay.link,
                bridge: rt.link(BRIDGE_NAME).await?.map(|link| link.index),
            })
        })
    }

    /// The entry that corresponds to a route, if the overlay could have installed it.
    pub fn entry(&self, route: &Route) -> Option<Entry> {
        let over = match Some(route.link) {
            link if link == self.vxlan => RouteLink::Vxlan,
            link if link == self.bridge => RouteLink::Bridge,
            link if link == Some(self.underlay) => RouteLink::Underlay,
            link => {
                let position = self.wireguard.iter().position(|index| *index == link)?;
                RouteLink::Wireguard(Channel::ALL[position])
            }
        };

        let entry = Entry::Route {
            destination: route.destination,
            over,
            gateway: route.gateway,
            source: route.source,
            mtu: route.mtu,
        };

        // Some kernels accept a direct IPv6 route only without the flag `onlink`.
        let is_direct_ipv6 = over == RouteLink::Underlay && route.gateway.is_some_and(|ip| ip.is_ipv6());
        let route = Route {
            onlink: route.onlink || is_direct_ipv6,
            ..*route
        };
        if crate::apply::route(&entry, route.link) != Some(route) {
            return None;
        }
        Some(entry)
    }
}

/// Reads the objects that the overlay owns.
pub fn observe<'a, S: Socket>(
    kernel: &'a mut Kernel<S>,
    facts: &'a Facts,
    desired: &'a Desired,
) -> S::Output<'a, Result<(Observed, Links), KernelError>> {
    let Kernel { rt, nft, ethtool } = kernel;
    rt.run(|mut rt| async move {
        let rt = &mut rt;
        let mut observed = Observed::default();
        let links = Links::read(rt, facts).await?;
        let mut routes_found = routes(rt, Some(PROTOCOL_SVCNET), None).await?;

        if let Some(index) = links.vxlan {
            for route in routes(rt, None, Some(index)).await? {
                if ![PROTOCOL_SVCNET, PROTOCOL_KERNEL].contains(&route.protocol) {
                    routes_found.push(route);
                }
            }
            read_entries(rt, index, &mut observed).await?;
            observed.link = rt.link_at(index).await?.map(|link| ObservedLink {
                mac: link.mac.map(MacAddr::new),
                mtu: link.mtu,
                up: link.up,
                // Links of other kinds may not support the request; they are replaced anyway.
                has_checksum_offload: ethtool.tx_checksum(VXLAN_NAME).unwrap_or(true),
                vxlan: match link.kind {
                    Kind::Vxlan(vxlan) => Some(vxlan),
                    _ => None,
                },
            });
        }

        for route in routes_found {
            match links.entry(&route) {
                Some(entry) => {
                    observed.entries.insert(entry);
                }
                None => observed.unexpected_routes.push(UnexpectedRoute {
                    route,
                    over_vxlan: Some(route.link) == links.vxlan,
                }),
            }
        }

        if holds_masquerade(nft, desired)? {
            let nodes = masquerade::read_nodes(nft, &desired.masquerade)?;
            observed.nodes.extend(nodes);
            observed.masquerade = Some(desired.masquerade.clone());
        }
        if holds_shared_filter(nft, desired)? {
            observed.shared_filter = Some(desired.shared_filter.clone());
        }

        observed.sysctls = desired
            .sysctls
            .keys()
            .filter_map(|name| Some((name.clone(), sysctl::read(name).ok()?)))
            .collect();

        Ok((observed, links))
    })
}

/// Whether the nftables table is as desired.
pub fn holds_masquerade(nft: &mut nft::Socket, desired: &Desired) -> Result<bool, nft::Error> {
    for ruleset in masquerade::rulesets(&desired.masquerade) {
        if !ruleset.holds(nft, |_| false)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the chains in iptables' table `filter` are as desired. True if there is no such table.
pub fn holds_shared_filter(nft: &mut nft::Socket, desired: &Desired) -> Result<bool, nft::Error> {
    for chain in desired.shared_filter.chains() {
        if !nft.is_guest_applied(&chain)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the addresses, neighbours and forwarding entries of the VXLAN link.
async fn read_entries(rt: &mut Rtnl<Shared>, link: u32, observed: &mut Observed) -> Result<(), rt::Error> {
    for address in rt.addresses(Some(link)).await? {
        if !is_link_local(address.net) {
            observed.entries.insert(Entry::Address(address.net));
        }
    }

    for neighbour in rt.neighbours(link).await? {
        observed.entries.insert(Entry::Neighbour {
            address: neighbour.address,
            mac: MacAddr::new(neighbour.mac),
        });
    }

    for entry in rt.fdb(link).await? {
        observed.entries.insert(Entry::Fdb {
            mac: MacAddr::new(entry.mac),
            destination: entry.destination,
        });
    }
    Ok(())
}

/// The kernel gives every link an IPv6 link-local address of its own.
pub(crate) fn is_link_local(net: IpNet) -> bool {
    matches!(net.addr(), IpAddr::V6(address) if address.is_unicast_link_local())
}
