//! Makes addresses local to the host through routes of type `local`, without assigning them to a link.
//!
//! A socket can bind to such an address, for IPv6 only with IPV6_FREEBIND. Unlike an address of a link, a
//! route records its owner, so that svcnet recognises its own even after a crash.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::addr::family;
use crate::route::{PROTOCOL_SVCNET, ip_of};
use crate::rt::{Error, Rtnl};

/// Index of the loopback link, in every network namespace.
pub const LOOPBACK: u32 = 1;
/// `RT_TABLE_LOCAL`
const TABLE_LOCAL: u8 = 255;
/// IPv6 accepts two routes for an address only with different metrics. The default is `IP6_RT_PRIO_USER`,
/// 1024.
const SECOND_METRIC: u32 = 1025;

/// Why an address is local. Each purpose has its own route protocol, so that none deletes another's
/// addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalFor {
    Relays = 0,
    /// The substitute source address for packets from `::1`.
    Loopback = 1,
    /// The substitute loopback source for host ports.
    HostPorts = 2,
    /// The substitute loopback source for IPVS, which also needs one for 127.0.0.1.
    LoopbackByIpvs = 3,
    RelaySource = 4,
    /// The ingress's claim on the address of [`Self::RelaySource`]. Either role may add or remove its route
    /// first.
    IngressSource = 5,
}

impl LocalFor {
    fn protocol(self) -> RouteProtocol {
        RouteProtocol::from(PROTOCOL_SVCNET + self as u8)
    }
}

fn message(purpose: LocalFor, address: IpAddr, source: Option<IpAddr>) -> RouteMessage {
    let mut message = RouteMessage::default();
    let (prefix, scope) = match address {
        IpAddr::V4(_) => (32, RouteScope::Host),
        IpAddr::V6(_) => (128, RouteScope::Universe),
    };

    message.header.address_family = family(address);
    message.header.destination_prefix_length = prefix;
    message.header.table = TABLE_LOCAL;
    message.header.protocol = purpose.protocol();
    message.header.scope = scope;
    message.header.kind = RouteType::Local;

    message.attributes = vec![
        RouteAttribute::Destination(address.into()),
        RouteAttribute::Oif(LOOPBACK),
    ];
    if purpose == LocalFor::IngressSource && address.is_ipv6() {
        message.attributes.push(RouteAttribute::Priority(SECOND_METRIC));
    }
    if let Some(source) = source {
        message.attributes.push(RouteAttribute::PrefSource(source.into()));
    }

    message
}

/// The address that a route makes local for that purpose.
pub(crate) fn address_of(purpose: LocalFor, message: &RouteMessage) -> Option<IpAddr> {
    let header = &message.header;
    if header.kind != RouteType::Local || header.protocol != purpose.protocol() {
        return None;
    }

    message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip_of(address),
        _ => None,
    })
}

impl Rtnl {
    /// The addresses that svcnet has made local for a purpose.
    pub fn local_addresses(&mut self, purpose: LocalFor) -> Result<Vec<IpAddr>, Error> {
        let mut found = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            message.header.table = TABLE_LOCAL;
            message.header.kind = RouteType::Local;
            message.header.protocol = purpose.protocol();

            let message = RouteNetlinkMessage::GetRoute(message);
            let addresses = self.dump(
                "list routes of",
                "the local table",
                message,
                |response| match response {
                    RouteNetlinkMessage::NewRoute(m) => address_of(purpose, &m),
                    _ => None,
                },
            )?;
            found.extend(addresses);
        }

        Ok(found)
    }

    /// Makes an address local, unless it already is. Locally generated packets to it get the source `source`,
    /// which must be an address of the host; by default they get the address itself.
    pub fn add_local_address(
        &mut self,
        purpose: LocalFor,
        address: IpAddr,
        source: Option<IpAddr>,
    ) -> Result<(), Error> {
        self.make_local(purpose, address, source, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Makes an address local that the kernel treats as the broadcast address of a link. Our route takes
    /// precedence: the kernel appends its own to existing ones (`fib_magic`), and inserts a route without
    /// NLM_F_APPEND before them (`fib_table_insert`).
    pub fn claim_local_address(&mut self, purpose: LocalFor, address: IpAddr) -> Result<(), Error> {
        self.make_local(purpose, address, None, NLM_F_CREATE)
    }

    fn make_local(
        &mut self,
        purpose: LocalFor,
        address: IpAddr,
        source: Option<IpAddr>,
        flags: u16,
    ) -> Result<(), Error> {
        let message = RouteNetlinkMessage::NewRoute(message(purpose, address, source));
        match self.request("add local address", address, message, flags) {
            Err(error) if error.is_exists() => Ok(()),
            other => other,
        }
    }

    /// Undoes [`Self::add_local_address`], if necessary.
    pub fn delete_local_address(&mut self, purpose: LocalFor, address: IpAddr) -> Result<(), Error> {
        let message = RouteNetlinkMessage::DelRoute(message(purpose, address, None));
        self.delete("delete local address", address, message)
    }
}
