//! The nftables table `svcnet-overlay`.
//!
//! - Pod traffic that leaves the cluster is masqueraded, because external hosts have no route to pods.
//!   Traffic to other nodes uses `snat` instead: WireGuard may take over its route, and the kernel drops a
//!   masqueraded connection that changes links.
//! - If the path MTU to some peer is smaller than the link MTU, the MSS of pods' TCP connections is clamped,
//!   because routers that drop large packets often send no ICMP error.
//! - Redirects to pods are dropped: the node routes between its pods.
//! - The UDP ports for traffic between nodes are protected. The kernel would deliver VXLAN packets from any
//!   sender into the pod network, with arbitrary inner addresses, so only other nodes ([`NODES`]) may send
//!   them. Pods may send neither VXLAN packets nor heartbeats to nodes, because after masquerading they would
//!   appear to come from this node.
//!
//! The guards are in chains of type nat, which only see the first packet of a UDP flow. They do not see
//! packets that another program leaves untracked (`notrack`).

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::wellknown::{BRIDGE_NAME, HEARTBEAT_PORT};
use svcnet_netlink::conntrack::{self, Entry};
use svcnet_netlink::ip_protocol::{TCP, UDP};
use svcnet_netlink::nft::{
    self, Batch, Chain, ChainKind, Concat, DataType, Element, Family, Field, Hook, PRIORITY_SRCNAT, Rule,
    Ruleset, Set, Socket, Table,
};
use svcnet_netlink::rt::Shared;

use crate::desired::{Desired, Masquerade};
use crate::shared_filter::of_family;
use crate::{Kernel, KernelError};

/// The set of the other nodes' addresses.
const NODES: &str = "nodes";
/// `NF_IP_PRI_MANGLE`
const PRIORITY_MANGLE: i32 = -150;

const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];

/// The address families that have a table.
fn families(masquerade: &Masquerade) -> impl Iterator<Item = Family> {
    FAMILIES
        .into_iter()
        .filter(|family| masquerade.has_table(*family))
}

/// The table of each address family.
pub(crate) fn rulesets(masquerade: &Masquerade) -> Vec<Ruleset> {
    families(masquerade)
        .map(|family| ruleset(family, masquerade))
        .collect()
}

fn ruleset(family: Family, masquerade: &Masquerade) -> Ruleset {
    let pods: Vec<IpNet> = of_family(&masquerade.sources, family).collect();
    let mut rules = guards(family, masquerade, &pods);

    for pods in &pods {
        for inside in of_family(&masquerade.inside, family) {
            rules.push(
                Rule::new("postrouting")
                    .saddr(*pods)
                    .daddr(inside)
                    .accept()
                    .comment("no masquerading within the cluster"),
            );
        }

        let (link, sources) = &masquerade.to_nodes;
        if let Some(source) = sources.iter().find(|source| Family::of(**source) == family) {
            rules.push(
                Rule::new("postrouting")
                    .saddr(*pods)
                    .out_link(link)
                    .in_set(family, &[Field::Daddr], NODES)
                    .snat(*source)
                    .comment("from pods to other nodes"),
            );
        }

        rules.push(
            Rule::new("postrouting")
                .saddr(*pods)
                .masquerade()
                .comment("masquerade pods to the outside"),
        );
    }

    let address = match family {
        Family::Ip => &[DataType::Ipv4],
        Family::Ip6 => &[DataType::Ipv6],
    };
    let mut ruleset = Ruleset::new(table(family), "svcnet overlay")
        .set(Set::of(NODES, address).comment("addresses of the other nodes"))
        .chain(Chain::base(
            "postrouting",
            ChainKind::Nat,
            Hook::Postrouting,
            PRIORITY_SRCNAT,
        ))
        .chain(Chain::base("input", ChainKind::Nat, Hook::Input, PRIORITY_SRCNAT));

    if masquerade.clamp {
        ruleset = ruleset.chain(Chain::base(
            "forward",
            ChainKind::Filter,
            Hook::Forward,
            PRIORITY_MANGLE,
        ));
        for pods in pods {
            let both = [Rule::new("forward").saddr(pods), Rule::new("forward").daddr(pods)];
            rules.extend(both.map(|rule| rule.clamp_mss().comment("clamp the MSS to the path MTU")));
        }
    }

    if family == Family::Ip6 {
        // A pod that followed a redirect would lose its neighbour, because the bridge isolates their ports.
        // For IPv4, the kernel parameter `send_redirects` prevents redirects; IPv6 has none.
        ruleset = ruleset.chain(Chain::base("output", ChainKind::Filter, Hook::Output, 0));
        rules.push(
            Rule::new("output")
                .out_link(BRIDGE_NAME)
                .nd_redirect()
                .drop()
                .comment("no redirects to pods: the node routes between them"),
        );
    }

    rules.into_iter().fold(ruleset, Ruleset::rule)
}

fn table(family: Family) -> Table {
    Table::new(family, "svcnet-overlay")
}

/// Protects the ports for VXLAN and heartbeats.
fn guards(family: Family, masquerade: &Masquerade, pods: &[IpNet]) -> Vec<Rule> {
    let vxlan_port = masquerade
        .guard
        .filter(|guard| guard.family == family)
        .map(|guard| guard.port);

    let mut rules = Vec::new();
    if let Some(port) = vxlan_port {
        rules.push(
            Rule::new("input")
                .l4proto(UDP)
                .dport(port)
                .not_in_set(family, &[Field::Saddr], NODES)
                .drop()
                .comment("VXLAN packets from hosts that are not nodes"),
        );
    }

    for pods in pods {
        if let Some(port) = vxlan_port {
            rules.push(
                udp_to_nodes(family, *pods, port)
                    .drop()
                    .comment("VXLAN packets from pods"),
            );
        }
        let to_this_node = Rule::new("input").saddr(*pods).l4proto(UDP).dport(HEARTBEAT_PORT);
        for rule in [udp_to_nodes(family, *pods, HEARTBEAT_PORT), to_this_node] {
            rules.push(rule.drop().comment("heartbeats from pods"));
        }
    }

    rules
}

/// Matches datagrams from pods to a port of the other nodes.
fn udp_to_nodes(family: Family, pods: IpNet, port: u16) -> Rule {
    Rule::new("postrouting")
        .saddr(pods)
        .l4proto(UDP)
        .dport(port)
        .in_set(family, &[Field::Daddr], NODES)
}

/// Deletes connections from pods to other nodes whose source address this host no longer has. The kernel does
/// that only for masqueraded connections.
pub(crate) async fn delete_stale_connections(
    kernel: &mut Kernel<Shared>,
    desired: &Desired,
) -> Result<(), KernelError> {
    let own = kernel.rt.addresses(None).await?;
    let pods = &desired.masquerade.sources;

    for family in families(&desired.masquerade) {
        let stale = conntrack::list_of(&mut kernel.nft, family, &[TCP, UDP], |entry: &Entry| {
            let pod = entry.original.source.ip();
            let source = entry.reply.destination.ip();
            source != pod
                && pods.iter().any(|pods| pods.contains(&pod))
                && desired.nodes.contains(&entry.reply.source.ip())
                && own.iter().all(|own| own.net.addr() != source)
        })?;
        for entry in stale {
            conntrack::delete(&mut kernel.nft, &entry)?;
        }
    }

    Ok(())
}

/// Reads the addresses of the other nodes.
pub(crate) fn read_nodes(nft: &mut Socket, masquerade: &Masquerade) -> Result<Vec<IpAddr>, nft::Error> {
    let mut nodes = Vec::new();
    for family in families(masquerade) {
        let nft::Contents(elements) = nft.contents(&table(family), &[NODES])?;
        nodes.extend(
            elements
                .keys()
                .filter_map(|(_, key)| nft::Fields(key).ip(family == Family::Ip6)),
        );
    }

    Ok(nodes)
}

/// Replaces the tables that differ. `nodes` are added in the same transaction, because the guard drops VXLAN
/// packets of all others.
pub(crate) fn replace(nft: &mut Socket, masquerade: &Masquerade, nodes: &[IpAddr]) -> Result<(), nft::Error> {
    let mut batch = Batch::new();
    for ruleset in rulesets(masquerade) {
        if ruleset.holds(nft, |_| false)? {
            continue;
        }

        batch.remove_table(ruleset.table());
        ruleset.create(&mut batch);
        for address in nodes
            .iter()
            .filter(|address| table(Family::of(**address)) == *ruleset.table())
        {
            let key = Concat::new().ip(*address);
            batch.add_element(ruleset.table(), NODES, &Element::key(key.as_bytes()));
        }
    }

    nft.commit(batch)
}

pub(crate) fn change_nodes(nft: &mut Socket, added: &[IpAddr], removed: &[IpAddr]) -> Result<(), nft::Error> {
    let mut batch = Batch::new();
    for address in removed {
        let key = Concat::new().ip(*address);
        batch.delete_element(&table(Family::of(*address)), NODES, key.as_bytes(), None);
    }

    for address in added {
        let key = Concat::new().ip(*address);
        batch.add_element(&table(Family::of(*address)), NODES, &Element::key(key.as_bytes()));
    }

    nft.commit(batch)
}
