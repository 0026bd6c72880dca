//! Objects that the kernel creates together with a link or an address, and never restores once they are
//! deleted: the routes of an address, the IPv6 link-local address and multicast route of a link, and the FDB
//! entry of a bridge's own MAC address.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_route::address::{AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::addr::{Address, family};
use crate::changes::AnyRoute;
use crate::link::{Link, Mac};
use crate::route::{LOCAL, MAIN, PROTOCOL_KERNEL};
use crate::rt::{Answer, Error, Rtnl, Shared, Socket};

/// The metric of the kernel's own IPv6 routes (`IP6_RT_PRIO_ADDRCONF`).
const IPV6_METRIC: u32 = 256;
const MULTICAST: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8);

/// The routes that the kernel adds for an address (`fib_add_ifaddr`, `inet6_addr_add`).
fn routes_of(net: IpNet, link: &Link) -> Vec<AnyRoute> {
    let mut routes = vec![kernel_route(LOCAL, RouteType::Local, net.addr().into(), link)];

    match net {
        _ if link.loopback && net.addr().is_ipv4() => {}
        IpNet::V4(_) => {
            if net.prefix_len() < 32 {
                routes.push(kernel_route(MAIN, RouteType::Unicast, net.trunc(), link));
            }
            if net.prefix_len() < 31 {
                routes.push(kernel_route(
                    LOCAL,
                    RouteType::Broadcast,
                    net.broadcast().into(),
                    link,
                ));
            }
        }

        IpNet::V6(_) => {
            routes.push(kernel_route(MAIN, RouteType::Unicast, net.trunc(), link));
            if !link.loopback {
                routes.push(kernel_route(LOCAL, RouteType::Multicast, MULTICAST, link));
            }
        }
    }

    routes
}

fn kernel_route(table: u32, kind: RouteType, destination: IpNet, link: &Link) -> AnyRoute {
    AnyRoute {
        table,
        protocol: PROTOCOL_KERNEL,
        destination,
        link: link.index,
        kind,
    }
}

fn route_message(route: &AnyRoute, address: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(address);
    message.header.destination_prefix_length = route.destination.prefix_len();
    message.header.protocol = route.protocol.into();
    message.header.kind = route.kind;
    message.header.scope = match route.kind {
        _ if address.is_ipv6() => RouteScope::Universe,
        RouteType::Local => RouteScope::Host,
        _ => RouteScope::Link,
    };

    message.attributes = vec![
        RouteAttribute::Table(route.table),
        RouteAttribute::Destination(route.destination.addr().into()),
        RouteAttribute::Oif(route.link),
        match address {
            IpAddr::V4(_) => RouteAttribute::PrefSource(address.into()),
            IpAddr::V6(_) => RouteAttribute::Priority(IPV6_METRIC),
        },
    ];
    message
}

/// The link-local address derived from a MAC address (RFC 4291, appendix A).
fn link_local([a, b, c, d, e, f]: Mac) -> IpNet {
    let address = Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    IpNet::new_assert(address.into(), 64)
}

fn is_link_local(net: IpNet) -> bool {
    matches!(net.addr(), IpAddr::V6(address) if address.is_unicast_link_local())
}

impl<S: Socket> Rtnl<S> {
    /// Restores the routes of those addresses of a link that `is_ours` accepts. If one of them is an IPv6
    /// address, also restores the link-local address with its routes. Returns the number of restored objects.
    pub fn restore_implicit<'a>(
        &'a mut self,
        link: &'a Link,
        is_ours: impl Fn(IpNet) -> bool + Send + Sync + 'a,
    ) -> Answer<'a, S, usize> {
        self.run(|mut rt| async move {
            // A link that is down has no routes, and a port of a VRF has them in another table.
            if !link.up || link.master.is_some() {
                return Ok(0);
            }

            let mut addresses = address_messages(&mut rt, link.index).await?;
            let has_ipv6 = addresses
                .iter()
                .any(|(net, _)| net.addr().is_ipv6() && !is_link_local(*net) && is_ours(*net));
            addresses.retain(|(net, _)| {
                if is_link_local(*net) {
                    has_ipv6
                } else {
                    is_ours(*net)
                }
            });

            let mut restored = 0;
            let needs_link_local = has_ipv6 && link.lower_up && !link.loopback;
            if needs_link_local
                && let Some(mac) = link.mac
                && !addresses.iter().any(|(net, _)| is_link_local(*net))
            {
                let address = Address {
                    link: link.index,
                    net: link_local(mac),
                };
                rt.replace_address(address).await?;
                restored += 1;
            }

            let mut observed = rt.all_routes(Some(link.index)).await?;
            for (net, message) in &addresses {
                // The kernel adds the local route when duplicate address detection has finished.
                let is_tentative = message.header.flags.contains(AddressHeaderFlags::Tentative);
                for route in routes_of(*net, link) {
                    let is_pending = route.kind == RouteType::Local && is_tentative;
                    if is_pending || observed.iter().any(|other| is_same(other, &route)) {
                        continue;
                    }

                    restore_route(&mut rt, &route, *net, message.header.scope).await?;
                    observed.push(route);
                    restored += 1;
                }
            }

            Ok(restored)
        })
    }

    /// The routes of all tables and types, of one link or of all.
    pub fn all_routes(&mut self, link: Option<u32>) -> Answer<'_, S, Vec<AnyRoute>> {
        self.run(|mut rt| async move {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let mut message = RouteMessage::default();
                message.header.address_family = family;
                if let Some(link) = link {
                    message.attributes.push(RouteAttribute::Oif(link));
                }
                let message = RouteNetlinkMessage::GetRoute(message);

                let routes = rt
                    .dump("list", "routes", message, |response| match response {
                        RouteNetlinkMessage::NewRoute(m) => AnyRoute::from_message(&m),
                        _ => None,
                    })
                    .await?;
                found.extend(routes);
            }

            found.retain(|route| link.is_none_or(|link| route.link == link));
            Ok(found)
        })
    }

    /// Restores the FDB entry through which a bridge receives the frames for its own MAC address. Changes
    /// nothing if it exists.
    pub fn restore_bridge_entry(&mut self, bridge: u32, mac: Mac) -> Answer<'_, S, ()> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = bridge;
        message.header.state = NeighbourState::Permanent;
        message.header.flags = NeighbourFlags::Own;
        message.attributes = vec![NeighbourAttribute::LinkLayerAddress(mac.to_vec())];

        let object = format_args!("#{bridge}");
        self.request(
            "set the FDB entry of bridge",
            object,
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_CREATE,
        )
    }
}

/// Before Linux 5.11 the multicast route has the type unicast, so the type only distinguishes local routes.
fn is_same(a: &AnyRoute, b: &AnyRoute) -> bool {
    a.table == b.table
        && a.destination == b.destination
        && (a.kind == RouteType::Local) == (b.kind == RouteType::Local)
}

async fn restore_route(
    rt: &mut Rtnl<Shared>,
    route: &AnyRoute,
    net: IpNet,
    scope: AddressScope,
) -> Result<(), Error> {
    // If svcnet added an IPv6 local route itself, the kernel would not delete it together with its address.
    // Re-adding the address makes the kernel create the route.
    if route.kind == RouteType::Local && net.addr().is_ipv6() && scope != AddressScope::Host {
        let address = Address {
            link: route.link,
            net,
        };
        rt.delete_address(address).await?;
        return rt.replace_address(address).await;
    }

    let message = RouteNetlinkMessage::NewRoute(route_message(route, net.addr()));
    let object = format!("{} dev #{}", route.destination, route.link);
    match rt
        .request("restore route", object, message, NLM_F_CREATE | NLM_F_APPEND)
        .await
    {
        Err(error) if error.is_exists() => Ok(()),
        other => other,
    }
}

async fn address_messages(rt: &mut Rtnl<Shared>, link: u32) -> Result<Vec<(IpNet, AddressMessage)>, Error> {
    let mut message = AddressMessage::default();
    message.header.index = link;
    let message = RouteNetlinkMessage::GetAddress(message);

    let object = format!("dev #{link}");
    rt.dump("list addresses of", object, message, |response| match response {
        RouteNetlinkMessage::NewAddress(m) => Some((Address::from_message(&m)?.net, m)),
        _ => None,
    })
    .await
}
