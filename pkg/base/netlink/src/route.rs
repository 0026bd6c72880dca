//! Routes, mostly of the main table.

use std::fmt;
use std::net::IpAddr;

use futures::FutureExt;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol,
    RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;

use crate::addr::family;
pub use crate::compat::route::*;
use crate::rt::{Answer, Error, Rtnl, Shared, Socket};

/// The protocol of svcnet's routes, which identifies their owner. It is not registered
/// (`/etc/iproute2/rt_protos`); `ip route` prints `proto 115`.
pub const PROTOCOL_SVCNET: u8 = 115;

/// The number of the main table.
pub const MAIN: u32 = RouteHeader::RT_TABLE_MAIN as u32;

/// The number of the table of local and broadcast routes.
pub const LOCAL: u32 = 255;

/// `RTPROT_KERNEL`: routes that the kernel adds and deletes with an address.
pub const PROTOCOL_KERNEL: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Scope {
    #[default]
    Universe,
    Link,
}

/// A unicast route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Route {
    pub destination: IpNet,
    pub gateway: Option<IpAddr>,
    pub link: u32,
    /// The preferred source address.
    pub source: Option<IpAddr>,
    /// Treats the gateway as being on the link, whatever its address.
    pub onlink: bool,
    /// Always [`Scope::Universe`] for IPv6.
    pub scope: Scope,
    pub protocol: u8,
    /// Lower is better. The kernel's default is 0 for IPv4 and 1024 for IPv6.
    pub metric: u32,
    /// The MTU of the route; `None` uses the link's.
    pub mtu: Option<u32>,
}

impl Route {
    /// A route of svcnet's to a destination on a link.
    pub fn on_link(destination: IpNet, link: u32) -> Self {
        let (scope, metric) = match destination {
            IpNet::V4(_) => (Scope::Link, 0),
            IpNet::V6(_) => (Scope::Universe, 1024),
        };
        Self {
            destination,
            gateway: None,
            link,
            source: None,
            onlink: false,
            scope,
            protocol: PROTOCOL_SVCNET,
            metric,
            mtu: None,
        }
    }

    /// A route of svcnet's through a gateway, which counts as being on the link whatever its address.
    pub fn via(destination: IpNet, gateway: IpAddr, link: u32) -> Self {
        Self {
            gateway: Some(gateway),
            onlink: true,
            scope: Scope::Universe,
            ..Self::on_link(destination, link)
        }
    }

    fn message(&self, table: u32) -> RouteMessage {
        let mut message = RouteMessage::default();
        message.header.address_family = family(self.destination.addr());
        message.header.destination_prefix_length = self.destination.prefix_len();
        // Larger table numbers fit only into the attribute.
        message.header.table = u8::try_from(table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
        message.header.protocol = RouteProtocol::from(self.protocol);
        message.header.scope = match self.scope {
            Scope::Link => RouteScope::Link,
            Scope::Universe => RouteScope::Universe,
        };

        message.header.kind = RouteType::Unicast;
        if self.onlink {
            message.header.flags = RouteFlags::OnLink;
        }

        let attributes = &mut message.attributes;
        if self.destination.prefix_len() > 0 {
            attributes.push(RouteAttribute::Destination(self.destination.network().into()));
        }
        attributes.push(RouteAttribute::Oif(self.link));
        if message.header.table == RouteHeader::RT_TABLE_UNSPEC {
            attributes.push(RouteAttribute::Table(table));
        }

        if let Some(gateway) = self.gateway {
            attributes.push(RouteAttribute::Gateway(gateway.into()));
        }
        if let Some(source) = self.source {
            attributes.push(RouteAttribute::PrefSource(source.into()));
        }

        if self.metric != 0 {
            attributes.push(RouteAttribute::Priority(self.metric));
        }
        if let Some(mtu) = self.mtu {
            attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        }

        message
    }

    /// Parses a route, unless it belongs to another table than the main one.
    pub(crate) fn from_message(message: &RouteMessage) -> Option<Self> {
        if table_of(message) != MAIN {
            return None;
        }
        Self::from_any_table(message)
    }

    fn from_any_table(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        if header.kind != RouteType::Unicast || header.flags.contains(RouteFlags::Cloned) {
            return None;
        }

        let any: IpAddr = match header.address_family {
            AddressFamily::Inet => [0; 4].into(),
            AddressFamily::Inet6 => [0; 16].into(),
            _ => return None,
        };

        let mut route = Self {
            destination: IpNet::new(any, 0).ok()?,
            gateway: None,
            link: 0,
            source: None,
            onlink: header.flags.contains(RouteFlags::OnLink),
            scope: match header.scope {
                RouteScope::Link => Scope::Link,
                _ => Scope::Universe,
            },
            protocol: header.protocol.into(),
            metric: 0,
            mtu: None,
        };

        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(a) => {
                    route.destination = IpNet::new(ip_of(a)?, header.destination_prefix_length).ok()?;
                }
                RouteAttribute::Gateway(a) => route.gateway = ip_of(a),
                RouteAttribute::PrefSource(a) => route.source = ip_of(a),
                RouteAttribute::Oif(link) => route.link = *link,
                RouteAttribute::Priority(metric) => route.metric = *metric,
                RouteAttribute::Metrics(metrics) => {
                    route.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }

        Some(route)
    }

    /// Parses the response to a lookup: a cached copy of a route of any table.
    fn from_lookup(mut message: RouteMessage) -> Option<Self> {
        message.header.flags.remove(RouteFlags::Cloned);
        Self::from_any_table(&message)
    }
}

pub(crate) fn table_of(message: &RouteMessage) -> u32 {
    let attribute = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    attribute.unwrap_or_else(|| message.header.table.into())
}

pub(crate) fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(a) => Some(IpAddr::V4(*a)),
        RouteAddress::Inet6(a) => Some(IpAddr::V6(*a)),
        _ => None,
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.destination.fmt(f)?;
        if let Some(gateway) = self.gateway {
            write!(f, " via {gateway}")?;
        }
        write!(f, " dev #{}", self.link)?;
        if let Some(source) = self.source {
            write!(f, " src {source}")?;
        }
        if self.onlink {
            f.write_str(" onlink")?;
        }
        Ok(())
    }
}

/// A packet to look up a route for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub destination: IpAddr,
    /// `None` lets the kernel choose the source of a locally generated packet.
    pub source: Option<IpAddr>,
    /// The index of the incoming link. `None` for a locally generated packet.
    pub in_link: Option<u32>,
    /// Firewall mark, which routing rules may match.
    pub mark: u32,
}

impl Packet {
    /// A packet that this host sends.
    pub fn to(destination: IpAddr) -> Self {
        Self {
            destination,
            source: None,
            in_link: None,
            mark: 0,
        }
    }

    /// A packet that this host forwards.
    pub fn through(source: IpAddr, in_link: u32, destination: IpAddr) -> Self {
        Self {
            source: Some(source),
            in_link: Some(in_link),
            ..Self::to(destination)
        }
    }

    pub(crate) fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        message.header.address_family = family(self.destination);
        message.header.destination_prefix_length = IpNet::from(self.destination).prefix_len();

        let attributes = &mut message.attributes;
        attributes.push(RouteAttribute::Destination(self.destination.into()));
        if let Some(source) = self.source {
            message.header.source_prefix_length = IpNet::from(source).prefix_len();
            attributes.push(RouteAttribute::Source(source.into()));
        }
        if let Some(link) = self.in_link {
            attributes.push(RouteAttribute::Iif(link));
        }
        if self.mark != 0 {
            attributes.push(RouteAttribute::Mark(self.mark));
        }

        message
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.destination.fmt(f)?;
        if let Some(source) = self.source {
            write!(f, " from {source}")?;
        }
        if let Some(link) = self.in_link {
            write!(f, " iif #{link}")?;
        }
        Ok(())
    }
}

/// Result of a route lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteLookup {
    Along(Route),
    /// The packet is for this host.
    Here,
    NoRoute,
    /// The route is of the type `blackhole`, `unreachable` or `prohibit`, or the source is not valid on the
    /// incoming link.
    Refused,
}

impl RouteLookup {
    /// The kernel reports a rejection as an error. Other errors are passed on.
    pub(crate) fn from_error(error: Error) -> Result<Self, Error> {
        match error.errno() {
            // The kernel also reports EHOSTUNREACH when it has no route to forward a packet.
            Errno::ENETUNREACH | Errno::EHOSTUNREACH => Ok(Self::NoRoute),
            Errno::EINVAL | Errno::EACCES | Errno::EXDEV => Ok(Self::Refused),
            _ => Err(error),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct RouteFilter {
    pub link: Option<u32>,
    /// The protocol that the routes must have, such as [`PROTOCOL_SVCNET`].
    pub protocol: Option<u8>,
}

impl<S: Socket> Rtnl<S> {
    /// The unicast routes of the main table, for both families. Those with several next hops have link 0.
    pub fn routes(&mut self, filter: RouteFilter) -> Answer<'_, S, Vec<Route>> {
        self.run(|mut rt| async move {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let mut message = RouteMessage::default();
                message.header.address_family = family;
                message.header.table = RouteHeader::RT_TABLE_MAIN;
                message.header.kind = RouteType::Unicast;
                message.header.protocol = filter.protocol.unwrap_or(0).into();
                if let Some(link) = filter.link {
                    message.attributes.push(RouteAttribute::Oif(link));
                }

                let message = RouteNetlinkMessage::GetRoute(message);
                let routes = rt.dump(
                    "list routes of",
                    "the main table",
                    message,
                    |response| match response {
                        RouteNetlinkMessage::NewRoute(m) => Route::from_message(&m),
                        _ => None,
                    },
                );

                match routes.await {
                    Ok(routes) => found.extend(routes),
                    // The kernel creates the IPv4 table with its first route, which an IPv6-only host never
                    // has.
                    Err(error) if error.is_gone() => {}
                    Err(error) => return Err(error),
                }
            }

            found.retain(|r| {
                filter.link.is_none_or(|l| r.link == l) && filter.protocol.is_none_or(|p| r.protocol == p)
            });
            Ok(found)
        })
    }

    /// The route of a packet that this host sends, with the source address that it would get; none if there
    /// is no route.
    pub fn route_to(&mut self, destination: IpAddr) -> Answer<'_, S, Option<Route>> {
        let found = self.look_up(Packet::to(destination), |mut message| {
            message.header.kind = RouteType::Unicast;
            Route::from_lookup(message)
        });
        let found = found.map(|found| match found {
            Err(error) if matches!(error.errno(), Errno::ENETUNREACH | Errno::EHOSTUNREACH) => Ok(None),
            other => other,
        });
        S::output(found.boxed())
    }

    /// Looks up the route of a packet, using the kernel's routing rules and all tables.
    pub fn lookup_route(&mut self, packet: Packet) -> Answer<'_, S, RouteLookup> {
        let found = self.look_up(packet, |message| match message.header.kind {
            RouteType::Unicast => Route::from_lookup(message).map(RouteLookup::Along),
            RouteType::Local => Some(RouteLookup::Here),
            _ => Some(RouteLookup::Refused),
        });
        let found = found.map(|found| match found {
            Ok(lookup) => Ok(lookup.unwrap_or(RouteLookup::NoRoute)),
            Err(error) => RouteLookup::from_error(error),
        });
        S::output(found.boxed())
    }

    fn look_up<'a, T: Send + 'a>(
        &'a mut self,
        packet: Packet,
        read: impl Fn(RouteMessage) -> Option<T> + Send + 'a,
    ) -> Answer<'a, Shared, Option<T>> {
        let message = RouteNetlinkMessage::GetRoute(packet.message());
        self.get(
            "look up the route to",
            packet,
            message,
            move |response| match response {
                RouteNetlinkMessage::NewRoute(m) => read(m),
                _ => None,
            },
        )
    }

    /// Sets a route, and replaces one to the same destination with the same metric.
    pub fn replace_route(&mut self, route: Route) -> Answer<'_, S, ()> {
        self.replace_route_in(MAIN, route)
    }

    /// Deletes a route, if it exists.
    pub fn delete_route(&mut self, route: Route) -> Answer<'_, S, ()> {
        self.delete_route_in(MAIN, route)
    }

    /// Like [`Self::replace_route`], but for any table.
    pub fn replace_route_in(&mut self, table: u32, route: Route) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewRoute(route.message(table));
        self.request("set route", route, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Like [`Self::delete_route`], but for any table.
    pub fn delete_route_in(&mut self, table: u32, route: Route) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::DelRoute(route.message(table));
        self.delete("delete route", route, message)
    }

    /// The unicast routes of another table than the main one.
    pub fn routes_in(&mut self, table: u32) -> Answer<'_, S, Vec<Route>> {
        self.run(|mut rt| async move {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let mut message = RouteMessage::default();
                message.header.address_family = family;
                message.attributes.push(RouteAttribute::Table(table));
                let message = RouteNetlinkMessage::GetRoute(message);

                let routes = rt.dump(
                    "list routes of table",
                    table,
                    message,
                    |response| match response {
                        RouteNetlinkMessage::NewRoute(m) if table_of(&m) == table => {
                            Route::from_any_table(&m)
                        }
                        _ => None,
                    },
                );

                match routes.await {
                    Ok(routes) => found.extend(routes),
                    // The kernel creates a table with its first route.
                    Err(error) if error.is_gone() => {}
                    Err(error) => return Err(error),
                }
            }

            Ok(found)
        })
    }

    /// The default routes of all tables, each with the number of its table.
    pub fn default_routes(&mut self) -> Answer<'_, S, Vec<(u32, Route)>> {
        self.routes_where(|_, route| route.destination.prefix_len() == 0)
    }

    /// The unicast routes of all tables that `is_wanted` accepts, each with the number of its table.
    pub fn routes_where<'a>(
        &'a mut self,
        mut is_wanted: impl FnMut(u32, &Route) -> bool + Send + 'a,
    ) -> Answer<'a, S, Vec<(u32, Route)>> {
        self.run(|mut rt| async move {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let mut message = RouteMessage::default();
                message.header.address_family = family;
                message.header.kind = RouteType::Unicast;
                let message = RouteNetlinkMessage::GetRoute(message);

                let routes = rt
                    .dump("list", "routes", message, |response| match response {
                        // A kernel without IPv6 responds with the routes of all families.
                        RouteNetlinkMessage::NewRoute(m) if m.header.address_family == family => {
                            let table = table_of(&m);
                            Route::from_any_table(&m)
                                .filter(|route| is_wanted(table, route))
                                .map(|route| (table, route))
                        }
                        _ => None,
                    })
                    .await?;
                found.extend(routes);
            }

            Ok(found)
        })
    }
}
