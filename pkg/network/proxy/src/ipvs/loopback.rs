//! Node ports on 127.0.0.1 and `::1`, which kube-proxy's ipvs mode does not have.
//!
//! IPVS forwards nothing that comes from a loopback address (`crosses_local_route_boundary`). So that source
//! address is replaced before conntrack and IPVS see the packet, and restored in replies, as described in
//! `nftables/loopback.rs`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::nft::{Family, Rule, Ruleset};

use super::layout::listed;
use crate::model::Protocol;
use crate::nftables::elements::List;
use crate::nftables::loopback::{self, OUTPUT};

/// Replaces 127.0.0.1 as a source: the dummy address of RFC 7600, which is reserved for such uses.
const SUBSTITUTE: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// Replaces `::1`: a unique local address ("svcne" in its prefix).
const SUBSTITUTE_V6: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x7663, 0x6e65, 0, 0, 0, 0, 3);

/// Whether that address can serve node ports. Only two of the loopback addresses can.
pub(super) fn can_serve_node_ports(ip: IpAddr) -> bool {
    !ip.is_loopback() || ip == IpAddr::from(Ipv4Addr::LOCALHOST) || ip == IpAddr::from(Ipv6Addr::LOCALHOST)
}

fn localhost(family: Family) -> IpAddr {
    match family {
        Family::Ip => Ipv4Addr::LOCALHOST.into(),
        Family::Ip6 => Ipv6Addr::LOCALHOST.into(),
    }
}

/// The address that replaces [`localhost`] as a source.
fn substitute_address(family: Family) -> IpAddr {
    match family {
        Family::Ip => SUBSTITUTE.into(),
        Family::Ip6 => SUBSTITUTE_V6.into(),
    }
}

pub(super) const SUBSTITUTES: [IpAddr; 2] = [IpAddr::V4(SUBSTITUTE), IpAddr::V6(SUBSTITUTE_V6)];

/// Adds the substitute addresses to this host.
pub(super) fn prepare(links: &mut Rtnl, families: &[Family]) {
    for family in families {
        loopback::prepare(links, LocalFor::LoopbackByIpvs, substitute_address(*family));
    }
}

pub(super) fn cleanup(links: &mut Rtnl) {
    for family in [Family::Ip, Family::Ip6] {
        loopback::cleanup(links, LocalFor::LoopbackByIpvs, substitute_address(family));
    }
}

pub(super) fn rules(ruleset: Ruleset, family: Family) -> Ruleset {
    let local = localhost(family);
    let substitute = substitute_address(family);
    let own = Rule::new(OUTPUT).saddr(local.into()).daddr(local.into());

    let mut ruleset = loopback::chains(ruleset, local, substitute);
    for protocol in Protocol::ALL.into_iter().filter(|p| *p != Protocol::Tcp) {
        // The ICMP error for a rejected datagram quotes its source, and no socket is bound to the substitute
        // address.
        let rule = listed(own.clone().l4proto(protocol.number()), family, List::Refused);
        ruleset = ruleset.rule(rule.accept().comment("refused"));
    }

    let replace = listed(own, family, List::Frontends).set_saddr(substitute);
    ruleset.rule(replace.comment("node ports on loopback"))
}

/// Prevents other hosts from reaching loopback addresses where the kernel routes them (`route_localnet`).
pub(super) fn guard(ruleset: Ruleset, family: Family) -> Ruleset {
    let rule = Rule::new("prerouting")
        .in_link_not("lo")
        .daddr(IpNet::from(localhost(family)));
    ruleset.rule(
        listed(rule, family, List::Frontends)
            .drop()
            .comment("no access to loopback from other hosts"),
    )
}
