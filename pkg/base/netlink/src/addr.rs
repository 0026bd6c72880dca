//! Addresses of links.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::rt::{Answer, Rtnl, Socket};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    pub link: u32,
    /// The address, host bits included, and its prefix length.
    pub net: IpNet,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} dev #{}", self.net, self.link)
    }
}

impl Address {
    fn message(&self) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.index = self.link;
        message.header.prefix_len = self.net.prefix_len();
        message.header.family = family(self.net.addr());
        message.header.scope = AddressScope::Universe;

        let address = self.net.addr();
        message.attributes = vec![
            AddressAttribute::Address(address),
            AddressAttribute::Local(address),
        ];

        match self.net {
            IpNet::V4(net) if net.prefix_len() < 31 => {
                message
                    .attributes
                    .push(AddressAttribute::Broadcast(net.broadcast()));
            }
            IpNet::V4(_) => {}
            // svcnet assigns each address once, so duplicate address detection would only cost time.
            IpNet::V6(_) => message
                .attributes
                .push(AddressAttribute::Flags(AddressFlags::NoDad)),
        }

        message
    }

    pub(crate) fn from_message(message: &AddressMessage) -> Option<Self> {
        let mut local = None;
        let mut address = None;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(ip) => local = Some(*ip),
                AddressAttribute::Address(ip) => address = Some(*ip),
                _ => {}
            }
        }

        // On a point-to-point link `Address` is the peer's; for IPv6 `Local` is missing.
        Some(Self {
            link: message.header.index,
            net: IpNet::new(local.or(address)?, message.header.prefix_len).ok()?,
        })
    }
}

fn is_stable(message: &AddressMessage) -> bool {
    let flags = message.header.flags;
    let is_expiring =
        flags.contains(AddressHeaderFlags::Deprecated) && !flags.contains(AddressHeaderFlags::Permanent);
    // IFA_F_TEMPORARY has the value of IFA_F_SECONDARY.
    let is_temporary =
        message.header.family == AddressFamily::Inet6 && flags.contains(AddressHeaderFlags::Secondary);
    !is_expiring && !is_temporary
}

fn is_autoconfigured(message: &AddressMessage) -> bool {
    message.header.scope == AddressScope::Universe
        && !message.header.flags.contains(AddressHeaderFlags::Permanent)
}

/// Whether hosts on other links can send to the address.
pub(crate) fn is_reachable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(a) => !a.is_loopback() && !a.is_link_local(),
        IpAddr::V6(a) => !a.is_loopback() && !a.is_unicast_link_local(),
    }
}

pub(crate) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}

impl<S: Socket> Rtnl<S> {
    /// The addresses of a link, or of all links.
    pub fn addresses(&mut self, link: Option<u32>) -> Answer<'_, S, Vec<Address>> {
        let mut message = AddressMessage::default();
        message.header.index = link.unwrap_or(0);
        let what = link.map_or("all links".to_string(), |link| format!("dev #{link}"));
        let message = RouteNetlinkMessage::GetAddress(message);
        self.dump("list addresses of", what, message, |response| match response {
            RouteNetlinkMessage::NewAddress(m) => Address::from_message(&m),
            _ => None,
        })
    }

    /// The addresses of all links, without those that are about to expire, such as those of
    /// [`Self::lease_address`], and without IPv6's temporary ones (RFC 8981).
    pub fn stable_addresses(&mut self) -> Answer<'_, S, Vec<Address>> {
        let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        self.dump(
            "list addresses of",
            "all links",
            message,
            |response| match response {
                RouteNetlinkMessage::NewAddress(m) if is_stable(&m) => Address::from_message(&m),
                _ => None,
            },
        )
    }

    /// Adds an address to a link. Succeeds if the link already has it.
    pub fn replace_address(&mut self, address: Address) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewAddress(address.message());
        self.request("set address", address, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Adds an address that the kernel removes unless this is called again in time. It is deprecated from the
    /// start, so that the kernel never chooses it as a source.
    pub fn lease_address(&mut self, address: Address, seconds: u32) -> Answer<'_, S, ()> {
        let mut message = address.message();
        let mut lifetimes = AddressCacheInfo::default();
        lifetimes.ifa_valid = seconds;
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));

        let message = RouteNetlinkMessage::NewAddress(message);
        self.request("set address", address, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// The links with a global IPv6 address that expires unless a router or DHCP server renews it.
    pub fn autoconfigured(&mut self) -> Answer<'_, S, BTreeSet<u32>> {
        let mut message = AddressMessage::default();
        message.header.family = AddressFamily::Inet6;
        let message = RouteNetlinkMessage::GetAddress(message);

        self.run(|mut rt| async move {
            let links = rt
                .dump(
                    "list addresses of",
                    "all links",
                    message,
                    |response| match response {
                        RouteNetlinkMessage::NewAddress(m) if is_autoconfigured(&m) => Some(m.header.index),
                        _ => None,
                    },
                )
                .await?;
            Ok(links.into_iter().collect())
        })
    }

    /// Adds an IPv4 address of scope `link`, which the kernel never chooses for masquerading.
    pub fn replace_link_scoped_address(&mut self, address: Address) -> Answer<'_, S, ()> {
        let mut message = address.message();
        message.header.scope = AddressScope::Link;
        let message = RouteNetlinkMessage::NewAddress(message);
        self.request("set address", address, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes an address from a link, if the link has it.
    pub fn delete_address(&mut self, address: Address) -> Answer<'_, S, ()> {
        self.delete(
            "delete address",
            address,
            RouteNetlinkMessage::DelAddress(address.message()),
        )
    }
}
