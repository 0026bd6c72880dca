//! The tables `ip svcnet-ipvs` and `ip6 svcnet-ipvs`, which add the features that IPVS lacks. IPVS does not
//! masquerade, reject or restrict clients, and the service addresses on a link would expose the host's own
//! ports.
//!
//! ```text
//! output (before conntrack), input:  replace loopback addresses, and restore them
//! prerouting, output (before IPVS):  restrict, refuse
//! postrouting (before srcnat):       masquerade hairpins, this node's own, and connections whose replies
//!                                    must return here
//! ```
//!
//! IPVS records its destinations in conntrack (`net.ipv4.vs.conntrack`), so `ct original` holds the
//! frontend in postrouting, as it does after a translation by nf_tables.

use svcnet_netlink::nft::{
    Chain, ChainKind, Family, Field, Hook, PRIORITY_DSTNAT, PRIORITY_SRCNAT, Rule, Ruleset, Table, Verdict,
};

use super::loopback;
use crate::model::Protocol;
use crate::nftables::elements::{FrontendKind, List, SetId};
use crate::nftables::layout::{Networks, REJECT_CHAIN, of_family, reject_chain};

pub(crate) const TABLE: &str = "svcnet-ipvs";
/// IPVS handles locally generated packets at priority -98 (`NF_IP_PRI_NAT_DST + 2`) and must not see rejected
/// ones.
const BEFORE_IPVS: i32 = PRIORITY_DSTNAT - 10;
/// Runs after the DNAT and reject rules of nftables mode.
const AFTER_NFTABLES: i32 = PRIORITY_DSTNAT + 20;

pub(crate) const fn table(family: Family) -> Table {
    Table::new(family, TABLE)
}

/// The set of a list of virtual services.
pub(super) const fn set(list: List) -> SetId {
    SetId::List(list, FrontendKind::Address)
}

/// Matches packets to a virtual service in a list.
pub(super) fn listed(rule: Rule, family: Family, list: List) -> Rule {
    rule.in_set(family, FrontendKind::Address.key(), &set(list).name())
}

fn filter_chains(ruleset: Ruleset, priority: i32) -> Ruleset {
    ruleset
        .chain(Chain::base(
            "prerouting",
            ChainKind::Filter,
            Hook::Prerouting,
            priority,
        ))
        .chain(Chain::base("output", ChainKind::Filter, Hook::Output, priority))
}

pub(crate) fn ruleset(family: Family, networks: &Networks) -> Ruleset {
    // Run before other tables masquerade: once a chain translates a connection, later chains do not see it.
    let postrouting = Chain::base(
        "postrouting",
        ChainKind::Nat,
        Hook::Postrouting,
        PRIORITY_SRCNAT - 1,
    );

    let ruleset = Ruleset::new(table(family), "svcnet proxy, IPVS mode");
    let mut ruleset = filter_chains(ruleset, BEFORE_IPVS)
        .chain(postrouting)
        .chain(Chain::regular("restrict"))
        .chain(Chain::regular("refuse"))
        .chain(Chain::regular("outside"))
        .chain(Chain::regular(REJECT_CHAIN));
    for (id, comment) in SETS {
        ruleset = ruleset.set(id.declare(family, comment));
    }

    let ruleset = loopback::guard(loopback::rules(ruleset, family), family);
    let ruleset = filter(ruleset, family, networks);
    masquerade(reject_chain(ruleset, family), family, networks)
}

pub(super) const SETS: [(SetId, &str); 9] = [
    (set(List::Frontends), "all virtual services of svcnet"),
    (set(List::Refused), "frontends without endpoints"),
    (set(List::Dropped), "frontends without local endpoints"),
    (
        set(List::DroppedOutside),
        "frontends without local endpoints, for external clients",
    ),
    (
        set(List::Masquerade),
        "frontends whose clients are masqueraded, except pods",
    ),
    (set(List::Restricted), "frontends with source ranges"),
    (SetId::Hairpins, "local endpoints, each with itself"),
    (SetId::Bound, "Service addresses, whose other ports are refused"),
    (SetId::Sources, "frontend . allowed clients"),
];

/// The table while connections of a previous ipvs mode drain in nftables mode. New connections to addresses
/// on the link that are not translated would reach the host's own ports, so they are refused.
pub(crate) fn draining(family: Family) -> Ruleset {
    let ruleset = Ruleset::new(table(family), "svcnet proxy, draining IPVS connections");
    let mut ruleset = filter_chains(ruleset, AFTER_NFTABLES)
        .chain(Chain::regular(REJECT_CHAIN))
        .set(set(List::Frontends).declare(family, "virtual services that are draining"))
        .set(SetId::Bound.declare(family, "Service addresses, whose other ports are refused"));

    for chain in ["prerouting", "output"] {
        ruleset = ruleset.rule(
            Rule::new(chain)
                .ct_new()
                .in_set(family, &[Field::Daddr], &SetId::Bound.name())
                .goto(REJECT_CHAIN)
                .comment("not a Service port, even if the host listens on it"),
        );
    }

    reject_chain(ruleset, family)
}

/// Restricts and refuses new connections before IPVS sees them.
fn filter(mut ruleset: Ruleset, family: Family, networks: &Networks) -> Ruleset {
    for chain in ["prerouting", "output"] {
        ruleset = ruleset.rule(
            listed(Rule::new(chain).ct_new(), family, List::Restricted)
                .jump("restrict")
                .comment("LoadBalancer addresses with source ranges"),
        );
    }
    ruleset = ruleset
        .rule(
            Rule::new("restrict")
                .in_set(family, SetId::source_key(), &SetId::Sources.name())
                .verdict(Verdict::Return)
                .comment("allowed client"),
        )
        .rule(
            Rule::new("restrict")
                .drop()
                .comment("client outside the source ranges"),
        );

    for chain in ["prerouting", "output"] {
        ruleset = ruleset.rule(
            Rule::new(chain)
                .ct_new()
                .jump("refuse")
                .comment("no endpoints: reject"),
        );
    }
    ruleset = ruleset
        .rule(
            listed(Rule::new("refuse"), family, List::Refused)
                .goto(REJECT_CHAIN)
                .comment("no endpoints"),
        )
        .rule(
            listed(Rule::new("refuse"), family, List::Dropped)
                .drop()
                .comment("no local endpoints"),
        )
        .rule(
            listed(Rule::new("refuse"), family, List::DroppedOutside)
                .jump("outside")
                .comment("policy Local"),
        )
        .rule(
            Rule::new("refuse")
                .in_set(family, &[Field::Daddr], &SetId::Bound.name())
                .not_in_set(family, FrontendKind::Address.key(), &set(List::Frontends).name())
                .goto(REJECT_CHAIN)
                .comment("not a Service port, even if the host listens on it"),
        );

    for net in of_family(&networks.pods, family) {
        ruleset = ruleset.rule(
            Rule::new("outside")
                .saddr(net)
                .verdict(Verdict::Return)
                .comment("pods may use endpoints of other nodes"),
        );
    }

    ruleset
        .rule(
            Rule::new("outside")
                .from_this_host()
                .verdict(Verdict::Return)
                .comment("this node may use endpoints of other nodes"),
        )
        .rule(Rule::new("outside").drop().comment("no local endpoints"))
}

fn masquerade(mut ruleset: Ruleset, family: Family, networks: &Networks) -> Ruleset {
    for net in of_family(&networks.services, family) {
        // The node's own DNS server listens on such an address.
        ruleset = ruleset.rule(
            Rule::new("postrouting")
                .daddr(net)
                .accept()
                .comment("answered by this node itself"),
        );
    }
    ruleset = ruleset.rule(
        Rule::new("postrouting")
            .in_set(family, &[Field::Saddr, Field::Daddr], &SetId::Hairpins.name())
            .masquerade()
            .comment("hairpin: a pod connects to itself"),
    );

    for protocol in Protocol::ALL {
        let own = Rule::new("postrouting").from_this_host();
        let rule = networks.masquerade(family, originally_listed(own, family, protocol, List::Frontends));
        ruleset = ruleset.rule(rule.comment("connections of this node, whose source is the Service address"));
    }
    for rule in networks.to_cluster_addresses(family, &Rule::new("postrouting")) {
        ruleset = ruleset.rule(rule);
    }
    for protocol in Protocol::ALL {
        let matched = originally_listed(Rule::new("postrouting"), family, protocol, List::Masquerade);
        let rule = networks.masquerade(family, matched);
        ruleset = ruleset.rule(rule.comment("replies must return through this node"));
    }

    networks.source_nat(family, ruleset)
}

/// Matches connections whose destination before translation is a virtual service in a list.
fn originally_listed(rule: Rule, family: Family, protocol: Protocol, list: List) -> Rule {
    rule.l4proto(protocol.number())
        .in_set(family, FrontendKind::Address.original_key(), &set(list).name())
}

/// A table with every kind of rule, for `svcnet check`.
pub fn sample_ruleset(family: Family, pods: &[ipnet::IpNet]) -> Ruleset {
    ruleset(family, &Networks::sample(pods))
}
