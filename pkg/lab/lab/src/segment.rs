//! The layer-2 segment and those of sites: network namespaces, bridges, and cables.

use std::collections::BTreeMap;
use std::thread;

use anyhow::Context as _;
use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::{Change, VethEnd};
use svcnet_netlink::netns::{self, NetNs};
use svcnet_netlink::route::Route;

pub use crate::compat::segment::*;
use crate::names::{LabName, Member};
use crate::plan::{BRIDGE, Cable, LabPlan, MEMBER_LINK};
use crate::router;
use crate::state::LabDir;

/// `RTPROT_STATIC`: agents remove routes with svcnet's own protocol that they do not expect.
const PROTOCOL_STATIC: u8 = 4;

/// Creates the namespaces, bridges and cables of a lab. After a failure, the rest stays for `down` to remove.
pub fn build(plan: &LabPlan) -> anyhow::Result<()> {
    let namespaces = create_namespaces(plan)?;

    build_bridge(plan, &namespaces, &plan.lan, &[])?;
    for router in &plan.routers {
        build_bridge(plan, &namespaces, &router.netns, &router.gateways)?;
    }

    for router in &plan.routers {
        router::start(router, &namespaces[router.netns.as_str()])
            .with_context(netns_context(&router.netns))?;
    }

    Ok(())
}

/// Creates the bridge in the namespace `name`, and the cables that connect to it.
fn build_bridge(
    plan: &LabPlan,
    namespaces: &BTreeMap<&str, NetNs>,
    name: &str,
    addresses: &[IpNet],
) -> anyhow::Result<()> {
    let mut rtnl = open_rtnl(name, &namespaces[name])?;
    rtnl.add_bridge(BRIDGE, None, None)
        .with_context(netns_context(name))?;
    let bridge = link_index(&mut rtnl, name, BRIDGE)?;
    add_addresses(&mut rtnl, bridge, addresses).with_context(netns_context(name))?;

    for cable in plan.cables.iter().filter(|cable| cable.bridge == name) {
        let netns = &namespaces[cable.netns.as_str()];
        let port = cable.member.to_string();
        let bridge_end = VethEnd {
            name: &port,
            mac: None,
            master: Some(bridge),
            netns: None,
        };
        let member_end = VethEnd {
            name: MEMBER_LINK,
            mac: None,
            master: None,
            netns: Some(netns),
        };

        rtnl.add_veth(bridge_end, member_end, None)
            .with_context(netns_context(name))?;
        connect(cable, netns).with_context(netns_context(&cable.netns))?;
    }

    Ok(())
}

/// Creates the namespaces in parallel, because the kernel spends most of the time in RCU grace periods.
fn create_namespaces(plan: &LabPlan) -> Result<BTreeMap<&str, NetNs>, netns::Error> {
    thread::scope(|scope| {
        let threads: Vec<_> = plan
            .cables
            .iter()
            .map(|cable| &cable.netns)
            .chain([&plan.lan])
            .map(|name| scope.spawn(move || Ok((name.as_str(), NetNs::create(name)?))))
            .collect();

        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    })
}

/// Sets up the member's end of a cable.
fn connect(cable: &Cable, netns: &NetNs) -> anyhow::Result<()> {
    let mut rtnl = Rtnl::open_in(netns)?;
    rtnl.set_loopback_up()?;
    let link = link_index(&mut rtnl, &cable.netns, MEMBER_LINK)?;
    rtnl.change_link(link, &Change::up())?;
    add_addresses(&mut rtnl, link, &cable.addresses)?;

    for gateway in &cable.gateways {
        let default_route = IpNet::new(*gateway, 0)?.trunc();
        rtnl.replace_route(Route {
            protocol: PROTOCOL_STATIC,
            onlink: false,
            ..Route::via(default_route, *gateway, link)
        })?;
    }

    Ok(())
}

fn add_addresses(rtnl: &mut Rtnl, link: u32, addresses: &[IpNet]) -> anyhow::Result<()> {
    for net in addresses {
        rtnl.replace_address(Address { link, net: *net })?;
    }
    Ok(())
}

/// Cuts or reconnects a cable at the bridge's end, so that the member loses its carrier.
pub fn set_cable(lab: &LabName, member: &Member, up: bool) -> anyhow::Result<()> {
    let record = LabDir::of(lab).record()?;
    let name = Cable::of(&record, member.clone()).bridge;

    let netns = NetNs::open(&name)?;
    let mut rtnl = open_rtnl(&name, &netns)?;
    let port = link_index(&mut rtnl, &name, &member.to_string())?;

    let change = if up { Change::up() } else { Change::down() };
    rtnl.change_link(port, &change).with_context(netns_context(&name))
}

/// The members whose cable is cut; empty if the lab does not exist.
pub fn cut_cables(lab: &LabName) -> Vec<String> {
    let record = LabDir::of(lab).record().ok();
    let routers = record.iter().flat_map(|record| record.routers());

    [Member::Lan]
        .into_iter()
        .chain(routers)
        .filter_map(|bridge| {
            let netns = NetNs::open(&lab.netns(&bridge)).ok()?;
            Rtnl::open_in(&netns).ok()?.links().ok()
        })
        .flatten()
        .filter(|link| link.master.is_some() && !link.up)
        .map(|port| port.name)
        .collect()
}

fn netns_context(netns: &str) -> impl FnOnce() -> String {
    move || format!("in network namespace {netns}")
}

fn open_rtnl(name: &str, netns: &NetNs) -> anyhow::Result<Rtnl> {
    Rtnl::open_in(netns).with_context(netns_context(name))
}

fn link_index(rtnl: &mut Rtnl, netns: &str, link: &str) -> anyhow::Result<u32> {
    let found = rtnl
        .link(link)
        .with_context(netns_context(netns))?
        .with_context(|| format!("network namespace {netns} has no interface {link}"))?;
    Ok(found.index)
}
