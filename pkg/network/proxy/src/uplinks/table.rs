//! The nftables tables that remember the link of each client, and give replies the source address that
//! represents it.

use std::collections::BTreeSet;

use ipnet::IpNet;
use svcnet_netlink::nft::DataType::{Ipv4, Ipv6, Port, Proto};
use svcnet_netlink::nft::{
    Chain, ChainKind, Concat, Contents, DataType, Family, Field, Hook, PRIORITY_DSTNAT, PRIORITY_SRCNAT,
    Rule, Ruleset, Set, Table,
};

use super::desired::{Uplink, source};
use crate::model::{FrontendKey, Protocol};
use crate::nftables::FrontendKind;

pub(super) const TABLE: &str = "svcnet-uplinks";
/// The frontends that sockets of this process serve, without address translation.
pub(super) const SETS: [&str; 2] = [ADDRESSES, PORTS];
const ADDRESSES: &str = "addresses";
const PORTS: &str = "ports";
const REQUEST: &str = "request";
const REPLY: &str = "reply";
/// The priority after DNAT and before routing.
const AFTER_DSTNAT: i32 = PRIORITY_DSTNAT + 5;
/// The maximum number of clients behind an uplink; replies to further ones follow the host's routes.
const CLIENTS_MAX: u32 = 65_536;
/// How long a client is remembered after its last packet: longer than TCP's keep-alive of two hours.
const CLIENT_MS: u64 = 24 * 3600 * 1000;

pub(super) fn table(family: Family) -> Table {
    Table::new(family, TABLE)
}

pub(super) fn ruleset(family: Family, uplinks: &BTreeSet<Uplink>) -> Ruleset {
    let (client, frontend): (&[DataType], &[DataType]) = match family {
        Family::Ip => (&[Ipv4, Ipv4], &[Ipv4, Proto, Port]),
        Family::Ip6 => (&[Ipv6, Ipv6], &[Ipv6, Proto, Port]),
    };
    let ruleset = Ruleset::new(table(family), "svcnet proxy, replies through several uplinks")
        .set(Set::of(ADDRESSES, frontend).comment("frontends that relays serve"))
        .set(Set::of(PORTS, &[Proto, Port]).comment("ports of this node that relays or the ingress serve"))
        .chain(Chain::regular(REQUEST))
        .chain(Chain::regular(REPLY));
    let mut ruleset = base_chains(ruleset, family);

    let key = [Field::OriginalSaddr, Field::OriginalDaddr];
    for uplink in uplinks {
        let Some(source) = source(family, uplink.link) else {
            continue;
        };

        let name = format!("from-{}", uplink.link);
        let link = &uplink.name;
        let mut set = Set::of("", client)
            .dynamic(CLIENTS_MAX)
            .comment("client . address of a Service");
        set.name = name.clone().into();

        let arrival = Rule::new(REQUEST)
            .in_link(link)
            .update_set(family, &name, &key, CLIENT_MS);
        let moved = Rule::new(REQUEST)
            .ct_new()
            .in_link_not(link)
            .delete(family, &name, &key, &[]);
        let reply = Rule::new(REPLY)
            .in_set(family, &key, &name)
            .set_saddr(source)
            .accept();
        ruleset = ruleset
            .set(set)
            .rule(arrival.comment(format!("requests on {link}")))
            .rule(moved.comment(format!("clients that have left {link}")))
            .rule(reply.comment(format!("replies through {link}")));
    }

    ruleset
}

/// Selects the connections of Services, host ports and the ingress. Those of other programs on the host keep
/// their routes.
fn base_chains(ruleset: Ruleset, family: Family) -> Ruleset {
    let translated = [
        Rule::new("prerouting").ct_dnat().ct_original().goto(REQUEST),
        Rule::new("prerouting").ct_dnat().ct_reply().goto(REPLY),
        Rule::new("output").ct_dnat().ct_reply().goto(REPLY),
    ];
    let mut rules = Vec::from(translated.map(|rule| rule.comment("translated connections")));

    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for (kind, set) in [
            (FrontendKind::Address, ADDRESSES),
            (FrontendKind::NodePort, PORTS),
        ] {
            let request = Rule::new("input").ct_original();
            let reply = Rule::new("output").ct_reply();
            for (rule, target) in [(request, REQUEST), (reply, REPLY)] {
                rules.push(
                    rule.l4proto(protocol.number())
                        .in_set(family, kind.original_key(), set)
                        .goto(target)
                        .comment("connections to svcnet's sockets"),
                );
            }
        }
    }

    // By this point, NAT has restored the source of all other replies.
    if let Some(first) = source(family, 0).map(IpNet::from) {
        let all = IpNet::new_assert(first.addr(), first.max_prefix_len() - 16);
        let restore = Rule::new("postrouting")
            .saddr(all)
            .set_saddr_from(family, Field::OriginalDaddr);
        rules.push(restore.comment("restore the source of replies from svcnet's sockets"));
    }

    let ruleset = ruleset
        .chain(Chain::base(
            "prerouting",
            ChainKind::Filter,
            Hook::Prerouting,
            AFTER_DSTNAT,
        ))
        .chain(Chain::base("input", ChainKind::Filter, Hook::Input, AFTER_DSTNAT))
        .chain(Chain::base(
            "output",
            ChainKind::Route,
            Hook::Output,
            AFTER_DSTNAT,
        ))
        .chain(Chain::base(
            "postrouting",
            ChainKind::Filter,
            Hook::Postrouting,
            PRIORITY_SRCNAT + 5,
        ));
    rules.into_iter().fold(ruleset, Ruleset::rule)
}

/// The elements of [`SETS`].
pub(super) fn contents(family: Family, served: &BTreeSet<FrontendKey>) -> Contents {
    let mut contents = Contents::default();
    for key in served.iter().filter(|key| key.family() == family) {
        let (set, address) = match key {
            FrontendKey::Address { ip, .. } => (ADDRESSES, Concat::new().ip(*ip)),
            FrontendKey::NodePort { .. } => (PORTS, Concat::new()),
        };
        contents.add(set, address.proto(key.protocol().number()).port(key.port()));
    }
    contents
}

/// A table with every kind of rule, for `svcnet check`.
pub fn sample_ruleset(family: Family) -> Ruleset {
    let uplink = Uplink {
        link: 2,
        name: "eth0".to_string(),
        routes: Vec::new(),
    };
    ruleset(family, &[uplink].into())
}
