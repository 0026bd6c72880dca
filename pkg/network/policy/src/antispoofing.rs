//! Anti-spoofing: a pod can only send with its own MAC address and IP addresses, in ARP and neighbour
//! advertisements too. Pods must not act as routers, so their router advertisements and redirects are dropped
//! (RFC 4861, 4.2 and 4.5), and so is everything but IPv4, IPv6 and ARP.
//!
//! ```text
//! chain prerouting   iifname . ether saddr . ip saddr @addresses accept    # nearly all packets: one lookup
//!                    iifname @links goto pod
//! chain pod          iifname . ether saddr != @macs drop
//!                    iifname . arp saddr ether . arp saddr ip @addresses accept
//!                    icmpv6 type { nd-router-advert, nd-redirect } drop
//!                    icmpv6 type nd-neighbor-advert jump advertisement
//!                    ip6 saddr :: icmpv6 type { nd-neighbor-solicit, nd-router-solicit,
//!                                               mld2-listener-report } accept
//!                    iifname . ether saddr . ip6 saddr @addresses6 accept
//!                    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, mld2-listener-report }
//!                        iifname . ether saddr . ip6 saddr @discovery6 accept
//!                    drop
//! chain advertisement
//!                    iifname . @th,64,128 != @targets6 drop
//! ```
//!
//! ClusterNetworkPolicies know a pod by its assigned addresses, so its link-local address would bypass their
//! egress rules for its own node. Their subjects may use that address only for neighbour discovery.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use svcnet_model::types::MacAddr;
use svcnet_netlink::nft::{
    Batch, Chain, ChainKind, Concat, Contents, DataType, Error, EtherType, Family, Field, Hook, Rule,
    Ruleset, Set, Socket, Table, TypeOf,
};

use crate::attach::Attachment;
use crate::layout::TABLE;

/// `NF_BR_PRI_NAT_DST_BRIDGED`: before all other programs.
const PRIORITY: i32 = -300;
const BASE: &str = "prerouting";
const POD: &str = "pod";
/// If one rule also matched the ICMPv6 type, nft 1.1.3 would list the target as `icmpv6 taddr`, which does
/// not have the type of `targets6`. A saved ruleset would not load again.
const ADVERTISEMENT: &str = "advertisement";
const SETS: [Set; 6] = [
    Set::of("links", &[DataType::IfName]).comment("host-side links of pods"),
    Set::of("macs", &[DataType::IfName, DataType::Ether]).comment("link . MAC address of its pod"),
    Set::of("addresses", &[DataType::IfName, DataType::Ether, DataType::Ipv4])
        .comment("link . addresses of its pod"),
    Set::of("addresses6", &[DataType::IfName, DataType::Ether, DataType::Ipv6])
        .comment("link . addresses of its pod"),
    Set::of("discovery6", &[DataType::IfName, DataType::Ether, DataType::Ipv6])
        .comment("link . address that its pod may use only for neighbour discovery"),
    // `type_of` instead of plain types: `nft` would read the target as a number, and a saved ruleset would
    // not load again.
    Set::of("targets6", &[DataType::IfName, DataType::Ipv6])
        .type_of(&[TypeOf::InLink, TypeOf::NdTarget], &[])
        .comment("link . addresses that its pod may advertise"),
];

/// ICMPv6 types.
const ROUTER_SOLICIT: u8 = 133;
const ROUTER_ADVERT: u8 = 134;
const NEIGHBOUR_SOLICIT: u8 = 135;
const NEIGHBOUR_ADVERT: u8 = 136;
const REDIRECT: u8 = 137;
const MLD2_REPORT: u8 = 143;

pub fn table() -> Table {
    Table::bridge(TABLE)
}

/// The part of the table that does not depend on pods.
pub fn ruleset() -> Ruleset {
    let source = [Field::InLink, Field::EtherSaddr, Field::Saddr];
    let arp_source = [Field::InLink, Field::ArpSaddrEther, Field::ArpSaddrIp];
    let rules = [
        Rule::new(BASE)
            .ether_type(EtherType::Ip)
            .in_set(Family::Ip, &source, "addresses")
            .accept()
            .comment("IPv4 from the pod's own address"),
        Rule::new(BASE)
            .in_set(Family::Ip, &[Field::InLink], "links")
            .goto(POD)
            .comment("other frames from pods"),
        Rule::new(POD)
            .not_in_set(Family::Ip, &[Field::InLink, Field::EtherSaddr], "macs")
            .counter()
            .drop()
            .comment("spoofed MAC address"),
        Rule::new(POD)
            .ether_type(EtherType::Arp)
            .in_set(Family::Ip, &arp_source, "addresses")
            .accept()
            .comment("ARP for the pod's own address"),
        drop_router_message(ROUTER_ADVERT),
        drop_router_message(REDIRECT),
        ipv6_rule()
            .icmpv6(NEIGHBOUR_ADVERT)
            .jump(ADVERTISEMENT)
            .comment("check the advertised address"),
        Rule::new(ADVERTISEMENT)
            .not_in_set(Family::Ip6, &[Field::InLink, Field::NdTarget], "targets6")
            .counter()
            .drop()
            .comment("spoofed neighbour advertisement"),
        accept_unspecified_source(NEIGHBOUR_SOLICIT),
        accept_unspecified_source(ROUTER_SOLICIT),
        accept_unspecified_source(MLD2_REPORT),
        ipv6_rule()
            .in_set(Family::Ip6, &source, "addresses6")
            .accept()
            .comment("IPv6 from the pod's own address"),
        accept_discovery(NEIGHBOUR_SOLICIT, &source),
        accept_discovery(NEIGHBOUR_ADVERT, &source),
        accept_discovery(MLD2_REPORT, &source),
        Rule::new(POD).counter().drop().comment("everything else"),
    ];

    let ruleset = SETS
        .into_iter()
        .fold(Ruleset::new(table(), "svcnet anti-spoofing"), Ruleset::set)
        .chain(Chain::base(BASE, ChainKind::Filter, Hook::Prerouting, PRIORITY))
        .chain(Chain::regular(POD))
        .chain(Chain::regular(ADVERTISEMENT));
    rules.into_iter().fold(ruleset, Ruleset::rule)
}

fn ipv6_rule() -> Rule {
    Rule::new(POD).ether_type(EtherType::Ip6)
}

fn drop_router_message(icmp_type: u8) -> Rule {
    ipv6_rule()
        .icmpv6(icmp_type)
        .counter()
        .drop()
        .comment("pods must not act as routers")
}

fn accept_unspecified_source(icmp_type: u8) -> Rule {
    ipv6_rule()
        .saddr_unspecified()
        .icmpv6(icmp_type)
        .accept()
        .comment("pods without an address yet")
}

fn accept_discovery(icmp_type: u8, source: &[Field]) -> Rule {
    ipv6_rule()
        .icmpv6(icmp_type)
        .in_set(Family::Ip6, source, "discovery6")
        .accept()
        .comment("neighbour discovery from a link-local address")
}

/// The link-local address that is derived from a MAC address (RFC 4291, appendix A).
fn link_local(mac: MacAddr) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac.octets();
    [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
}

/// The set elements for these pods.
fn desired<'a>(
    attachments: impl IntoIterator<Item = &'a Attachment>,
    restricted: &BTreeSet<String>,
) -> Contents {
    let mut contents = Contents::default();
    for Attachment {
        link, mac, addresses, ..
    } in attachments
    {
        let Some(mac) = *mac else { continue };
        contents.add("links", Concat::new().link(link));
        contents.add("macs", Concat::new().link(link).ether(mac.octets()));

        for address in addresses.iter().copied().chain([link_local(mac).into()]) {
            let source = Concat::new().link(link).ether(mac.octets()).ip(address);
            if address.is_ipv4() {
                contents.add("addresses", source);
            } else {
                let is_restricted = restricted.contains(link) && !addresses.contains(&address);
                contents.add(if is_restricted { "discovery6" } else { "addresses6" }, source);
                contents.add("targets6", Concat::new().link(link).ip(address));
            }
        }
    }

    contents
}

#[derive(Debug, Default)]
pub struct AntiSpoofing {
    /// The elements in the kernel; `None` if unknown.
    current: Option<Contents>,
    /// The links of the pods whose link-local address is restricted to neighbour discovery.
    restricted: BTreeSet<String>,
}

impl AntiSpoofing {
    /// Sets the restricted links for the next [`set`](Self::set), and returns whether they have changed.
    pub(crate) fn restrict(&mut self, links: BTreeSet<String>) -> bool {
        let has_changed = self.restricted != links;
        self.restricted = links;
        has_changed
    }

    /// Programs the elements for exactly these pods. Returns the number of changed elements.
    pub fn set<'a>(
        &mut self,
        socket: &mut Socket,
        attachments: impl IntoIterator<Item = &'a Attachment>,
    ) -> Result<usize, Error> {
        let desired = desired(attachments, &self.restricted);
        let mut batch = Batch::new();
        let current = match self.current.take() {
            Some(current) => current,
            None if matches_kernel(socket, &desired)? => desired.clone(),
            None => {
                batch.remove_table(&table());
                ruleset().create(&mut batch);
                Contents::default()
            }
        };

        let changes = desired.changes_from(&current);
        for change in &changes {
            batch.change(&table(), change);
        }

        socket.commit(batch)?;
        self.current = Some(desired);
        Ok(changes.len())
    }

    /// Whether no other program has changed the table. If one has, the next [`set`](Self::set) rebuilds it.
    pub fn is_intact(&mut self, socket: &mut Socket) -> Result<bool, Error> {
        let Some(current) = &self.current else {
            return Ok(true);
        };

        let is_intact = matches_kernel(socket, current)?;
        if !is_intact {
            self.current = None;
        }
        Ok(is_intact)
    }
}

fn matches_kernel(socket: &mut Socket, desired: &Contents) -> Result<bool, Error> {
    let sets = [
        "links",
        "macs",
        "addresses",
        "addresses6",
        "discovery6",
        "targets6",
    ];
    Ok(ruleset().holds(socket, |_| false)? && socket.contents(&table(), &sets)? == *desired)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_addresses_are_derived_from_mac_addresses() {
        let mac = MacAddr::new([0x0a, 0x58, 0x0a, 0xf4, 0x01, 0x02]);
        assert_eq!(link_local(mac).to_string(), "fe80::858:aff:fef4:102");
    }
}
