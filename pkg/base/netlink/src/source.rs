//! Source address selection among the addresses of a link. A virtual address, such as those of keepalived and
//! kube-vip, may be listed first on the link.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressHeaderFlags, AddressMessage};

use crate::addr::{Address, is_reachable};
use crate::route::{PROTOCOL_SVCNET, Route, RouteFilter};
use crate::rt::{Error, Rtnl, Shared};

/// The reasons not to use an IPv6 address as the source, most important first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SourceRank {
    /// Duplicate address detection is in progress or has failed.
    is_unconfirmed: bool,
    deprecated: bool,
    /// For IPv6 a privacy address that is replaced every day (RFC 8981), for IPv4 a secondary one.
    temporary: bool,
    /// A /128 with an infinite lifetime, which is typical of a virtual address. One from DHCP expires.
    is_static_host_address: bool,
}

impl SourceRank {
    fn of(flags: AddressHeaderFlags, address: Address) -> Self {
        let is_tentative =
            flags.contains(AddressHeaderFlags::Tentative) && !flags.contains(AddressHeaderFlags::Optimistic);
        Self {
            is_unconfirmed: flags.contains(AddressHeaderFlags::DadFailed) || is_tentative,
            deprecated: flags.contains(AddressHeaderFlags::Deprecated),
            temporary: flags.contains(AddressHeaderFlags::Secondary),
            is_static_host_address: address.net.prefix_len() == 128
                && flags.contains(AddressHeaderFlags::Permanent),
        }
    }
}

impl Rtnl<Shared> {
    /// The addresses of all links. On each link, the preferred source address comes first in its family.
    pub(crate) async fn addresses_by_preference(&mut self, routes: &[Route]) -> Result<Vec<Address>, Error> {
        let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let found = self
            .dump("list addresses of", "all links", message, read_ranked)
            .await?;
        Ok(sort_by_preference(found, routes))
    }

    /// The lasting addresses of the other IP family on the link that has `address`, the preferred one first.
    pub async fn addresses_of_other_family(&mut self, address: IpAddr) -> Result<Vec<IpAddr>, Error> {
        let routes = self.routes(RouteFilter::default()).await?;
        let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let mut found: Vec<(Address, SourceRank)> = self
            .dump("list addresses of", "all links", message, read_ranked)
            .await?;

        let link = found
            .iter()
            .find(|(own, _)| own.net.addr() == address)
            .map(|(own, _)| own.link);
        found.retain(|(other, rank)| {
            let is_lasting = !rank.is_unconfirmed && !rank.deprecated && !rank.temporary;
            is_lasting && Some(other.link) == link
        });

        Ok(sort_by_preference(found, &routes)
            .into_iter()
            .map(|other| other.net.addr())
            .filter(|other| other.is_ipv4() != address.is_ipv4() && is_reachable(*other))
            .collect())
    }
}

fn read_ranked(response: RouteNetlinkMessage) -> Option<(Address, SourceRank)> {
    let RouteNetlinkMessage::NewAddress(message) = response else {
        return None;
    };
    let address = Address::from_message(&message)?;
    Some((address, SourceRank::of(message.header.flags, address)))
}

fn sort_by_preference(mut addresses: Vec<(Address, SourceRank)>, routes: &[Route]) -> Vec<Address> {
    let all: Vec<Address> = addresses.iter().map(|(address, _)| *address).collect();
    addresses.sort_by_cached_key(|(address, rank)| match address.net.addr() {
        ip @ IpAddr::V4(_) => {
            let is_kernel_source = kernel_source(address.link, &all, routes) == Some(ip);
            (!is_kernel_source, SourceRank::default())
        }
        IpAddr::V6(_) => (false, *rank),
    });
    addresses.into_iter().map(|(address, _)| address).collect()
}

/// The IPv4 address that the kernel chooses on a link (`inet_select_addr`): the first one of the gateway's
/// network, or without a gateway the first one of any network with other hosts.
fn kernel_source(link: u32, addresses: &[Address], routes: &[Route]) -> Option<IpAddr> {
    let routes = routes
        .iter()
        .filter(|r| r.link == link && r.destination.addr().is_ipv4() && r.protocol != PROTOCOL_SVCNET);

    let default = routes
        .clone()
        .filter(|r| r.destination.prefix_len() == 0)
        .min_by_key(|r| r.metric);
    if let Some(source) = default.and_then(|route| route.source) {
        return Some(source);
    }

    let gateway = default.and_then(|route| route.gateway);
    // The kernel adds such a route with each address.
    let networks: Vec<&Route> = routes
        .filter(|r| r.gateway.is_none() && (1..32).contains(&r.destination.prefix_len()))
        .filter(|r| gateway.is_none_or(|gateway| r.destination.contains(&gateway)))
        .collect();

    addresses
        .iter()
        .filter(|address| address.link == link)
        .map(|address| address.net.addr())
        .find(|ip| networks.iter().any(|r| r.source == Some(*ip)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns::OwnedNetNs;
    use crate::underlay::{Choice, find};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn address(text: &str) -> Address {
        Address {
            link: 2,
            net: text.parse().unwrap(),
        }
    }

    fn ranked(text: &str, flags: AddressHeaderFlags) -> (Address, SourceRank) {
        let address = address(text);
        (address, SourceRank::of(flags, address))
    }

    /// The address that is found on `eth0` after these commands.
    fn selected_address(commands: &str) -> IpAddr {
        let netns = OwnedNetNs::unique("svcnet-source").unwrap();
        let script = format!("ip link add eth0 type bridge && ip link set eth0 up\n{commands}");
        let status = netns.run(|| std::process::Command::new("sh").args(["-ec", &script]).status());
        assert!(status.unwrap().unwrap().success(), "{commands}");

        let mut rt = Rtnl::open_in(&netns).unwrap();
        let found = find(&mut rt, &Choice::default(), &[]).unwrap();
        found.unwrap().address
    }

    #[test]
    fn a_virtual_address_is_not_the_nodes_own() {
        let both = "ip address add 172.30.0.50/32 dev eth0
            ip address add 172.30.0.12/24 dev eth0";
        assert_eq!(selected_address(both), ip("172.30.0.12"));

        let gateway = format!("{both}\nip route add default via 172.30.0.1");
        assert_eq!(selected_address(&gateway), ip("172.30.0.12"));

        let other_network = format!("ip address add 10.9.0.2/16 dev eth0\n{gateway}");
        assert_eq!(selected_address(&other_network), ip("172.30.0.12"));

        let explicit = format!("{both}\nip route add default via 172.30.0.1 src 172.30.0.50");
        assert_eq!(selected_address(&explicit), ip("172.30.0.50"));

        // As in some clouds.
        let host_only = "ip address add 10.128.0.2/32 dev eth0
            ip route add 10.128.0.1 dev eth0
            ip route add default via 10.128.0.1";
        assert_eq!(selected_address(host_only), ip("10.128.0.2"));
    }

    #[test]
    fn a_lasting_ipv6_address_is_preferred() {
        let own = "ip address add 2001:db8::12/64 dev eth0 nodad";
        for other in [
            "2001:db8::50/128 dev eth0 nodad",
            "2001:db8::50/64 dev eth0 nodad preferred_lft 0",
        ] {
            assert_eq!(
                selected_address(&format!("{own}\nip address add {other}")),
                ip("2001:db8::12"),
                "{other}"
            );
            assert_eq!(
                selected_address(&format!("ip address add {other}\n{own}")),
                ip("2001:db8::12"),
                "{other}"
            );
        }
        assert_eq!(
            selected_address("ip address add 2001:db8::50/128 dev eth0 nodad"),
            ip("2001:db8::50")
        );
    }

    #[test]
    fn temporary_and_unconfirmed_addresses_come_last() {
        let found = sort_by_preference(
            vec![
                ranked("2001:db8::1/64", AddressHeaderFlags::Tentative),
                ranked("2001:db8::2/64", AddressHeaderFlags::Secondary),
                ranked("2001:db8::3/128", AddressHeaderFlags::empty()),
            ],
            &[],
        );

        let expected = ["2001:db8::3/128", "2001:db8::2/64", "2001:db8::1/64"];
        assert_eq!(found, expected.map(address));
    }
}
