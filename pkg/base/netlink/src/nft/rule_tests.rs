//! The encoded expressions of each match and statement.

use std::fmt::Write as _;

use ipnet::IpNet;

use super::*;

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn rule() -> Rule {
    Rule::new("c")
}

fn choice(by: ChosenBy) -> Field {
    Field::Choice {
        by,
        modulus: 3,
        offset: 5,
    }
}

/// Loads a field between two others, which shows how many registers it occupies.
fn load(family: Family, field: Field) -> Rule {
    rule().load(family, &[Field::L4Proto, field, Field::L4Proto])
}

fn matches(family: Family) -> Vec<(&'static str, Rule)> {
    let (host, network) = match family {
        Family::Ip => (net("10.96.0.1/32"), net("10.244.0.0/16")),
        Family::Ip6 => (net("fd00::1/128"), net("fd00:96::/64")),
    };

    vec![
        ("saddr", rule().saddr(host)),
        ("daddr", rule().daddr(network)),
        ("original_daddr", rule().original_daddr(network)),
        ("in_link", rule().in_link("svcnet0")),
        ("in_link_not", rule().in_link_not("lo")),
        ("out_link", rule().out_link("eth0")),
        ("l4proto", rule().l4proto(6)),
        ("ct_new", rule().ct_new()),
        ("ct_dnat", rule().ct_dnat()),
        ("ct_not_dnat", rule().ct_not_dnat()),
        ("ct_none", rule().ct_none()),
        ("ct_protocol", rule().ct_protocol(17)),
        ("reply_sport", rule().reply_sport(80, 80)),
        ("reply_sports", rule().reply_sport(80, 90)),
        ("from_this_host", rule().from_this_host()),
        ("to_this_host", rule().to_this_host()),
        ("not_to_this_host", rule().not_to_this_host()),
        (
            "ether_type",
            rule()
                .ether_type(EtherType::Arp)
                .ether_type(EtherType::Ip)
                .ether_type(EtherType::Ip6),
        ),
        ("saddr_unspecified", rule().saddr_unspecified()),
        ("icmpv6", rule().icmpv6(135)),
        ("echo_request", rule().echo_request(family)),
        ("nd_redirect", rule().nd_redirect()),
        ("sport", rule().sport(53)),
        ("dport", rule().dport(443)),
        ("priority_masked", rule().priority_masked(0xffff, 7)),
        (
            "in_set",
            rule().in_set(family, &[Field::Daddr, Field::L4Proto, Field::Dport], "s"),
        ),
        ("not_in_set", rule().not_in_set(family, &[Field::Saddr], "s")),
    ]
}

fn statements(family: Family) -> Vec<(&'static str, Rule)> {
    let key = [Field::Saddr, Field::L4Proto];

    let set_address = match family {
        Family::Ip => rule().set_saddr([10, 0, 0, 1]).set_daddr([10, 0, 0, 2]),
        Family::Ip6 => rule().set_saddr([1u16; 8]).set_daddr([2u16; 8]),
    };

    vec![
        ("map", rule().map(family, &key, "m")),
        ("vmap", rule().vmap(family, &key, "m")),
        (
            "dnat_map",
            rule().dnat_map(family, &[Field::Daddr, Field::RandomBelow(2)], "m"),
        ),
        (
            "update",
            rule().update(family, "m", &key, 10_000, &[Field::Daddr, Field::Dport]),
        ),
        ("priority_from_map", rule().priority_from_map(family, &key, "m")),
        ("priority_vmap", rule().priority_vmap("m")),
        ("clear_priority", rule().clear_priority()),
        ("set_priority_to", rule().set_priority_to(9)),
        ("random", rule().set_priority(family, choice(ChosenBy::Random))),
        ("turn", rule().set_priority(family, choice(ChosenBy::Turn))),
        ("source", rule().set_priority(family, choice(ChosenBy::Source))),
        ("set_address", set_address),
        ("accept", rule().accept()),
        ("drop", rule().drop()),
        ("return", rule().verdict(Verdict::Return)),
        ("jump", rule().jump("chain")),
        ("goto", rule().goto("chain")),
        ("masquerade", rule().masquerade()),
        ("redirect", rule().redirect()),
        ("reject_tcp", rule().reject_tcp()),
        ("reject", rule().reject(family)),
        ("trace", rule().trace()),
        ("counter", rule().counter()),
        ("clamp_mss", rule().clamp_mss()),
    ]
}

fn fields(family: Family) -> Vec<(&'static str, Rule)> {
    vec![
        ("load saddr", load(family, Field::Saddr)),
        ("load daddr", load(family, Field::Daddr)),
        ("load dport", load(family, Field::Dport)),
        ("load original daddr", load(family, Field::OriginalDaddr)),
        ("load original dport", load(family, Field::OriginalDport)),
        ("load original saddr", load(family, Field::OriginalSaddr)),
        ("load reply saddr", load(family, Field::ReplySaddr)),
        ("load reply sport", load(family, Field::ReplySport)),
        ("load in link", load(family, Field::InLink)),
        ("load ether saddr", load(family, Field::EtherSaddr)),
        ("load arp saddr ether", load(family, Field::ArpSaddrEther)),
        ("load arp saddr ip", load(family, Field::ArpSaddrIp)),
        ("load nd target", load(family, Field::NdTarget)),
        ("load priority", load(family, Field::Priority)),
    ]
}

#[test]
fn rules_are_encoded_as_recorded() {
    let mut actual = String::new();
    for family in [Family::Ip, Family::Ip6] {
        for (name, rule) in [matches(family), statements(family), fields(family)].concat() {
            let mut batch = Batch::new();
            batch.add_rule(&Table::new(family, "t"), &rule);
            let bytes: String = batch.finish().iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(actual, "{family} {name}: {bytes}").unwrap();
        }
    }

    let expected = include_str!("rule_tests.golden");
    for (actual, expected) in actual.lines().zip(expected.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(actual.lines().count(), expected.lines().count());
}
