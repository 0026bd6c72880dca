//! The router of a site: it masquerades outgoing traffic, and admits only replies.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context as _;
use svcnet_netlink::addr::Address;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{
    Chain, ChainKind, Family, Hook, PRIORITY_DSTNAT, PRIORITY_SRCNAT, Rule, Ruleset, Socket, Table,
};
use svcnet_netlink::{Rtnl, sysctl};

use crate::names::{LAN, LabName, Member, SiteName};
use crate::plan::{MEMBER_LINK, RouterPlan};
use crate::site::{self, PortMapping};
use crate::state::LabDir;

/// Turns a namespace with both of its cables into a router.
pub(crate) fn start(plan: &RouterPlan, netns: &NetNs) -> anyhow::Result<()> {
    netns.run(|| {
        let mut nft = Socket::open()?;
        for gateway in &plan.gateways {
            let family = Family::of(gateway.addr());
            nft.ensure(&ruleset(family, plan.ports))?;
            let forwarding = match family {
                Family::Ip => "net/ipv4/ip_forward",
                Family::Ip6 => "net/ipv6/conf/all/forwarding",
            };
            sysctl::set(forwarding, "1")?;
        }
        Ok(())
    })?
}

/// The router's NAT rules. NAT chains see only the first packet of a connection, so replies are not dropped.
fn ruleset(family: Family, ports: PortMapping) -> Ruleset {
    let outbound = Rule::new("postrouting").out_link(MEMBER_LINK);
    Ruleset::new(Table::new(family, "router"), "router of a site")
        .chain(Chain::base(
            "prerouting",
            ChainKind::Nat,
            Hook::Prerouting,
            PRIORITY_DSTNAT,
        ))
        .chain(Chain::base(
            "postrouting",
            ChainKind::Nat,
            Hook::Postrouting,
            PRIORITY_SRCNAT,
        ))
        .rule(Rule::new("prerouting").in_link(MEMBER_LINK).drop())
        .rule(match ports {
            PortMapping::Preserving => outbound.masquerade_keeping_port(),
            PortMapping::Random => outbound.masquerade(),
        })
}

/// The IPv4 address that a router has on the segment now.
pub fn address(lab: &LabName, site: &SiteName) -> anyhow::Result<Ipv4Addr> {
    let (mut rtnl, link) = uplink(lab, site)?;
    rtnl.addresses(Some(link))?
        .iter()
        .find_map(|address| match address.net.addr() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })
        .with_context(|| format!("the router {site} has no address on {MEMBER_LINK}"))
}

/// Gives a router a new address on the segment, as an ISP does, and returns it. Removing the old address
/// flushes the site's NAT mappings.
pub fn renumber(lab: &LabName, site: &SiteName) -> anyhow::Result<Ipv4Addr> {
    let record = LabDir::of(lab).record()?;
    if record.sites.find(&site.to_string()).is_none() {
        anyhow::bail!(
            "lab {lab} has no site {site}: `svcnet lab list{}` shows its routers",
            lab.option()
        );
    }

    let [.., old] = address(lab, site)?.octets();
    let (mut rtnl, link) = uplink(lab, site)?;
    // Remove the old addresses first: within a subnet, the kernel deletes secondary addresses with the
    // primary one.
    for net in LAN.addresses(old, record.stack) {
        rtnl.delete_address(Address { link, net })?;
    }
    for net in LAN.addresses(site::next_router_host(old), record.stack) {
        rtnl.replace_address(Address { link, net })?;
    }

    address(lab, site)
}

fn uplink(lab: &LabName, site: &SiteName) -> anyhow::Result<(Rtnl, u32)> {
    let netns = NetNs::open(&lab.netns(&Member::Router(site.clone())))?;
    let mut rtnl = Rtnl::open_in(&netns)?;
    let link = rtnl
        .link(MEMBER_LINK)?
        .with_context(|| format!("the router {site} has no interface {MEMBER_LINK}"))?;
    Ok((rtnl, link.index))
}
