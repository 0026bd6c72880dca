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
use svcnet_model::types::{CidrList, PodCidr};
use svcnet_model::wellknown::{RELAYED_NAME, VPN_NAME, VXLAN_NAME, WIREGUARD_NAME};
use svcnet_netlink::nft::{Chain, ChainKind, Family, Hook, PRIORITY_SRCNAT, Rule, Ruleset, Table};

use super::vpn_access::restrict_clients;
use crate::desired::vxlan_address;
use crate::shared_filter::of_family;

pub const TABLE: &str = "svcnet-wireguard";
const POSTROUTING: &str = "postrouting";
const TUNNEL: &str = "tunnel";

/// The table for the family of each pod CIDR. VPN clients may reach the `services`. `is_exclusive` means that
/// all nodes are reached through WireGuard.
pub(crate) fn rulesets(
    pods: &[PodCidr],
    cluster: &CidrList,
    clients: &[IpNet],
    services: &[IpNet],
    is_exclusive: bool,
) -> Vec<Ruleset> {
    pods.iter()
        .map(|pods| ruleset(*pods, cluster, clients, services, is_exclusive))
        .collect()
}

fn ruleset(
    pods: PodCidr,
    cluster: &CidrList,
    clients: &[IpNet],
    services: &[IpNet],
    is_exclusive: bool,
) -> Ruleset {
    let source = vxlan_address(pods);
    let family = Family::of(source);
    let all = cluster
        .of_family(source.is_ipv6())
        .filter(|all| all.contains(&source))
        .unwrap_or(pods.net());

    let mut own = vec![pods.net()];
    own.extend(of_family(clients, family));

    // Run before the masquerading of the proxy and the overlay.
    let postrouting = Chain::base(
        POSTROUTING,
        ChainKind::Nat,
        Hook::Postrouting,
        PRIORITY_SRCNAT - 1,
    );
    let mut ruleset = Ruleset::new(Table::new(family, TABLE), "svcnet overlay")
        .chain(postrouting)
        .chain(Chain::regular(TUNNEL));

    for rule in translations(&own, all, source) {
        ruleset = ruleset.rule(rule);
    }

    if is_exclusive {
        ruleset = require_encryption(ruleset, pods.net(), all);
    }
    if !clients.is_empty() {
        ruleset = restrict_clients(ruleset, all, services);
    }
    ruleset
}

/// The SNAT rules. `own` are the pods and VPN clients of this node. A rule that translates skips the proxy's
/// chain, which would clear its scratch value.
fn translations(own: &[IpNet], all: IpNet, source: IpAddr) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &net in own {
        rules.push(
            Rule::new(POSTROUTING)
                .saddr(net)
                .daddr(all)
                .accept()
                .comment("within the cluster"),
        );
    }

    for link in [WIREGUARD_NAME, RELAYED_NAME, VXLAN_NAME] {
        rules.push(
            Rule::new(POSTROUTING)
                .out_link(link)
                .goto(TUNNEL)
                .comment("to another node"),
        );
    }

    for &net in own {
        for rule in [
            Rule::new(POSTROUTING).saddr(net),
            Rule::new(POSTROUTING).daddr(net),
        ] {
            rules.push(rule.accept().comment("from or to this node's pods"));
        }
    }

    rules.extend([
        Rule::new(POSTROUTING)
            .saddr(all)
            .clear_priority()
            .masquerade()
            .comment("from another node through a node port"),
        Rule::new(TUNNEL)
            .ct_dnat()
            .clear_priority()
            .snat(source)
            .comment("to an endpoint of a Service"),
        Rule::new(TUNNEL)
            .saddr(all)
            .clear_priority()
            .snat(source)
            .comment("from pods to a node, or through a node port"),
    ]);
    rules
}

fn require_encryption(ruleset: Ruleset, own: IpNet, all: IpNet) -> Ruleset {
    const LEAVING: &str = "leaving";
    const TO_PODS: &str = "to-pods";

    let mut ruleset = ruleset
        .chain(Chain::base(LEAVING, ChainKind::Filter, Hook::Postrouting, 0))
        .chain(Chain::regular(TO_PODS))
        .rule(Rule::new(LEAVING).daddr(all).goto(TO_PODS).comment("to pods"))
        .rule(Rule::new(TO_PODS).daddr(own).accept().comment("on this node"));
    for link in [WIREGUARD_NAME, RELAYED_NAME, VPN_NAME] {
        ruleset = ruleset.rule(Rule::new(TO_PODS).out_link(link).accept().comment("encrypted"));
    }

    ruleset
        .rule(
            Rule::new(TO_PODS)
                .out_link("lo")
                .accept()
                .comment("to the node itself"),
        )
        .rule(
            Rule::new(TO_PODS)
                .counter()
                .drop()
                .comment("would leave unencrypted"),
        )
}
