//! The nftables table `svcnet-wireguard`.
//!
//! - Connections that the node would masquerade towards a tunnel get the tunnels' address by `snat` instead.
//!   The kernel drops a masqueraded connection when its route moves to another link, as it does between a
//!   direct and a relayed path.
//! - Other nodes reach this node's ports from addresses in their pod CIDRs, which the proxy does not
//!   masquerade. If a node port forwards to another node, replies must return through this one, so such
//!   connections are translated here.
//! - Routes are deleted with their link, as when a userspace device is replaced. Packets for pods must then
//!   not follow the default route.
//! - VPN clients reach pods and Services, but not the ports of nodes, their networks, or each other
//!   ([`vpn_access`](super::vpn_access)).

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_api::types::{CidrList, PodCidr};
use svcnet_api::wellknown::{RELAYED_NAME, VPN_NAME, VXLAN_NAME, WIREGUARD_NAME};
use svcnet_netlink::nft::{Chain, ChainKind, Family, Hook, PRIORITY_SRCNAT, Rule, Ruleset, Table};

use super::vpn_access::restrict_clients;
use crate::desired::vxlan_address;

pub const TABLE: &str = "svcnet-wireguard";
const TUNNEL: &str = "tunnel";

/// The table for the family of each pod CIDR. VPN clients may reach the `services`. `is_exclusive`: no node
/// is reached without WireGuard.
pub(super) fn rulesets(
    pods: &[PodCidr],
    cluster: &CidrList,
    clients: &[IpNet],
    services: &[IpNet],
    is_exclusive: bool,
) -> Vec<Ruleset> {
    let of = |pods: &PodCidr| {
        let source = vxlan_address(*pods);
        let all = cluster
            .of_family(source.is_ipv6())
            .filter(|all| all.contains(&source));
        let all = all.unwrap_or(pods.net());
        // Run before the masquerading of the proxy and the overlay.
        let postrouting = Chain::base(
            "postrouting",
            ChainKind::Nat,
            Hook::Postrouting,
            PRIORITY_SRCNAT - 1,
        );
        let ruleset = Ruleset::new(Table::new(Family::of(source), TABLE), "svcnet overlay")
            .chain(postrouting)
            .chain(Chain::regular(TUNNEL));
        let own = clients
            .iter()
            .filter(|net| net.addr().is_ipv6() == source.is_ipv6());
        let own = [pods.net()].into_iter().chain(own.copied());
        let mut ruleset = translations(own, all, source)
            .into_iter()
            .fold(ruleset, Ruleset::rule);
        if is_exclusive {
            ruleset = require_encryption(ruleset, pods.net(), all);
        }
        if clients.is_empty() {
            ruleset
        } else {
            restrict_clients(ruleset, all, services)
        }
    };
    pods.iter().map(of).collect()
}

/// The SNAT rules. `own` are the pods and VPN clients of this node. A rule that translates skips the proxy's
/// chain, which would clear its scratch value.
fn translations(own: impl Iterator<Item = IpNet> + Clone, all: IpNet, source: IpAddr) -> Vec<Rule> {
    let (rule, tunnel) = (|| Rule::new("postrouting"), || Rule::new(TUNNEL));
    let inside = own.clone().map(|own| {
        rule()
            .saddr(own)
            .daddr(all)
            .accept()
            .comment("within the cluster")
    });
    let links = [WIREGUARD_NAME, RELAYED_NAME, VXLAN_NAME];
    let jumps = links.map(|link| rule().out_link(link).goto(TUNNEL).comment("to another node"));
    let local = own.flat_map(|own| [rule().saddr(own), rule().daddr(own)]);
    let local = local.map(|rule| rule.accept().comment("from or to this node's pods"));
    let translations = [
        rule()
            .saddr(all)
            .clear_priority()
            .masquerade()
            .comment("from another node through a node port"),
        tunnel()
            .ct_dnat()
            .clear_priority()
            .snat(source)
            .comment("to an endpoint of a Service"),
        tunnel()
            .saddr(all)
            .clear_priority()
            .snat(source)
            .comment("from pods to a node, or through a node port"),
    ];
    inside.chain(jumps).chain(local).chain(translations).collect()
}

fn require_encryption(ruleset: Ruleset, own: IpNet, all: IpNet) -> Ruleset {
    const LEAVING: &str = "leaving";
    const TO_PODS: &str = "to-pods";
    let rule = || Rule::new(TO_PODS);
    let tunnel = |link| rule().out_link(link).accept().comment("encrypted");
    let rules = [
        Rule::new(LEAVING).daddr(all).goto(TO_PODS).comment("to pods"),
        rule().daddr(own).accept().comment("on this node"),
        tunnel(WIREGUARD_NAME),
        tunnel(RELAYED_NAME),
        tunnel(VPN_NAME),
        rule().out_link("lo").accept().comment("to the node itself"),
        rule().counter().drop().comment("would leave unencrypted"),
    ];
    let ruleset = ruleset
        .chain(Chain::base(LEAVING, ChainKind::Filter, Hook::Postrouting, 0))
        .chain(Chain::regular(TO_PODS));
    rules.into_iter().fold(ruleset, Ruleset::rule)
}
