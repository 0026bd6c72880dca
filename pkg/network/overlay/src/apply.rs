//! Applies a plan to the kernel's links, routes, sysctls and nftables rules.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::anyhow;
use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::{BRIDGE_NAME, OWN_LINKS, VXLAN_NAME};
use svcnet_netlink::addr::Address;
use svcnet_netlink::ethtool::Ethtool;
use svcnet_netlink::link::{Change, Kind};
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};
use svcnet_netlink::neigh::{FdbEntry, Neighbour};
use svcnet_netlink::route::Route;
use svcnet_netlink::rt::{Shared, Socket};
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::{Rtnl, nft, rt, solicit, sysctl};

pub use crate::compat::apply::*;
use crate::desired::{Entry, RouteLink, VxlanLink};
use crate::plan::{Operation, Plan};
use crate::{Kernel, masquerade};

/// `RTPROT_STATIC`.
const PROTOCOL_STATIC: u8 = 4;

fn removal_hint(link: &str) -> String {
    if link.starts_with("flannel") {
        "drain this node, stop flannel here, then run svcnet cleanup --foreign flannel".to_string()
    } else {
        format!("ip link delete {link}")
    }
}

/// Applies all operations in order and returns the errors of those that failed. `underlay` is the index of
/// the link towards the peers; `sysctls` records the host's original kernel parameters.
pub fn apply<'a, S: Socket>(
    plan: &'a Plan,
    kernel: &'a mut Kernel<S>,
    underlay: u32,
    sysctls: &'a Sysctls,
) -> S::Output<'a, Vec<anyhow::Error>> {
    let Kernel { rt, nft, ethtool } = kernel;
    let mut links = Links {
        vxlan: None,
        underlay,
        bridge: None,
        wireguard: [None; 3],
    };

    rt.run(|mut rt| async move {
        let mut errors = Vec::new();
        for (index, op) in plan.ops.iter().enumerate() {
            let next = plan.ops.get(index + 1);
            if let Err(error) = apply_op(op, next, &mut rt, nft, ethtool, &mut links, sysctls).await {
                errors.push(error);
            }
        }
        errors
    })
}

/// The route that the overlay installs for an entry; `None` for other entries.
pub(crate) fn route(entry: &Entry, link: u32) -> Option<Route> {
    let Entry::Route {
        destination,
        gateway,
        source,
        mtu,
        ..
    } = *entry
    else {
        return None;
    };

    let route = match gateway {
        Some(gateway) => Route::via(destination, gateway, link),
        None => Route::on_link(destination, link),
    };
    Some(Route { source, mtu, ..route })
}

/// Indices of links, each looked up once for a plan.
struct Links {
    vxlan: Option<u32>,
    underlay: u32,
    bridge: Option<u32>,
    wireguard: [Option<u32>; 3],
}

impl Links {
    async fn index(&mut self, over: RouteLink, rt: &mut Rtnl<Shared>) -> Result<Option<u32>, rt::Error> {
        let (index, name) = match over {
            RouteLink::Vxlan => (&mut self.vxlan, VXLAN_NAME),
            RouteLink::Bridge => (&mut self.bridge, BRIDGE_NAME),
            RouteLink::Wireguard(channel) => (&mut self.wireguard[channel as usize], channel.link()),
            RouteLink::Underlay => return Ok(Some(self.underlay)),
        };

        if index.is_none() {
            *index = rt.link(name).await?.map(|link| link.index);
        }
        Ok(*index)
    }
}

fn nft_error(error: nft::Error) -> anyhow::Error {
    anyhow!("nftables rules of the overlay: {error}")
}

async fn apply_op(
    op: &Operation,
    next: Option<&Operation>,
    rt: &mut Rtnl<Shared>,
    nft: &mut nft::Socket,
    ethtool: &mut Ethtool,
    links: &mut Links,
    sysctls: &Sysctls,
) -> anyhow::Result<()> {
    match op {
        Operation::DeleteLink => {
            links.vxlan = None;
            rt.delete_link_named(VXLAN_NAME).await?;
        }

        Operation::AddLink(link) => {
            links.vxlan = None;
            add_link(link, rt).await?;
        }

        Operation::ChangeLink { mac, mtu } => {
            if let Some(index) = links.index(RouteLink::Vxlan, rt).await? {
                let change = Change {
                    up: Some(true),
                    mtu: Some(*mtu),
                    mac: Some(mac.octets()),
                    ..Change::default()
                };
                rt.change_link(index, &change).await?;
            }
        }

        Operation::DisableChecksumOffload => {
            ethtool
                .set_tx_checksum(VXLAN_NAME, false)
                .map_err(|error| anyhow!("disable tx-checksumming on {VXLAN_NAME}: {error}"))?;
        }

        Operation::DeleteUnexpectedRoute(route) => rt.delete_route(*route).await?,
        Operation::Delete(entry) => {
            // If the link is gone, so is the entry.
            if let Some(link) = links.index(entry.over(), rt).await? {
                delete(*entry, link, rt).await?;
            }
        }

        Operation::Set(entry) => {
            let over = entry.over();
            let link = links
                .index(over, rt)
                .await?
                .ok_or_else(|| anyhow!("{entry}: link {over} does not exist yet"))?;
            set(*entry, link, rt).await?;
        }

        // Parameters of the overlay's own links need no record: they disappear with the link.
        Operation::Sysctl { name, value } if name.split('/').any(|part| OWN_LINKS.contains(&part)) => {
            sysctl::set(name, value)?;
        }
        Operation::Sysctl { name, value } => sysctls.set(name, value)?,
        Operation::SolicitRouters(name) => {
            if let Some(link) = rt.link(name).await? {
                solicit::routers(link.index).map_err(|error| {
                    anyhow!(
                        "solicit routers on {name}: {error}; the IPv6 default route returns with their next \
                         advertisement"
                    )
                })?;
            }
        }

        Operation::Masquerade(masquerade) => {
            let nodes = match next {
                Some(Operation::Nodes { added, .. }) => &added[..],
                _ => &[],
            };
            masquerade::replace(nft, masquerade, nodes).map_err(nft_error)?;
        }

        Operation::Nodes { added, removed } => {
            masquerade::change_nodes(nft, added, removed).map_err(nft_error)?;
        }

        Operation::SharedFilter(filter) => {
            for chain in filter.chains() {
                nft.ensure_guest(&chain).map_err(nft_error)?;
            }
        }
    }

    Ok(())
}

async fn add_link(link: &VxlanLink, rt: &mut Rtnl<Shared>) -> anyhow::Result<()> {
    let VxlanLink { vxlan, mac, mtu, .. } = link;
    let Err(error) = rt.add_vxlan(VXLAN_NAME, vxlan, Some(mac.octets()), *mtu).await else {
        return Ok(());
    };
    if !error.is_exists() {
        return Err(explain_port_conflict(vxlan.port, error));
    }

    let other = rt.links().await?.into_iter().find(|other| match &other.kind {
        Kind::Vxlan(settings) => {
            other.name != VXLAN_NAME && settings.vni == vxlan.vni && settings.port == vxlan.port
        }
        _ => false,
    });

    Err(match other {
        Some(other) => anyhow!(
            "VNI {} on UDP port {} is in use by link {}: remove it ({}), or choose another --vxlan-vni on \
             all nodes",
            vxlan.vni,
            vxlan.port,
            other.name,
            removal_hint(&other.name)
        ),
        None => explain_port_conflict(vxlan.port, error),
    })
}

/// Adds the name of the program that uses the port, if a port conflict caused the error.
fn explain_port_conflict(port: u16, error: rt::Error) -> anyhow::Error {
    if !error.is_in_use() {
        return error.into();
    }

    let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let suffix = listening_processes(any)
        .into_iter()
        .find(ListeningProcess::is_udp)
        .map_or(String::new(), |holder| format!(" by {holder}"));
    anyhow!(
        "UDP port {port} is in use{suffix}: stop that program, or choose another --vxlan-port on all nodes"
    )
}

async fn set(entry: Entry, link: u32, rt: &mut Rtnl<Shared>) -> Result<(), rt::Error> {
    match entry {
        Entry::Address(net) => rt.replace_address(Address { link, net }).await,
        Entry::Fdb { mac, destination } => rt.replace_fdb(fdb_entry(link, mac, destination)).await,
        Entry::Neighbour { address, mac } => rt.replace_neighbour(neighbour(link, address, mac)).await,
        Entry::Route { .. } => match route(&entry, link) {
            Some(route) => set_route(route, entry.over(), rt).await,
            None => Ok(()),
        },
    }
}

/// Linux 6.18 and earlier refuse an `onlink` route if the main table reaches its IPv6 gateway over another link,
/// except by a default route (`ip6_route_check_nh_onlink`). The cause may be the route that this one replaces,
/// a route of the host that covers the pod networks, or a second link in the nodes' network.
async fn set_route(route: Route, over: RouteLink, rt: &mut Rtnl<Shared>) -> Result<(), rt::Error> {
    let result = rt.replace_route(route).await;
    let (Err(_), Some(gateway @ IpAddr::V6(_))) = (&result, route.gateway) else {
        return result;
    };

    // The gateway of a direct route is in a network of its link, so it needs no flag.
    if over == RouteLink::Underlay {
        let plain = Route {
            onlink: false,
            ..route
        };
        return rt.replace_route(plain).await;
    }

    // A temporary route to the gateway satisfies the check without a gap in the traffic.
    // If it is left behind, the next sync deletes it, like any unexpected route on the VXLAN link.
    let to_gateway = Route {
        // With svcnet's protocol, it would count as drift, and a lasting error would be retried without back-off.
        protocol: PROTOCOL_STATIC,
        // The best metric, so that it overrides a route of the host to that address without replacing it.
        metric: 1,
        ..Route::on_link(gateway.into(), route.link)
    };
    if rt.replace_route(to_gateway).await.is_err() {
        return result;
    }

    let result = rt.replace_route(route).await;
    result.and(rt.delete_route(to_gateway).await)
}

async fn delete(entry: Entry, link: u32, rt: &mut Rtnl<Shared>) -> Result<(), rt::Error> {
    match entry {
        Entry::Address(net) => rt.delete_address(Address { link, net }).await,
        Entry::Fdb { mac, destination } => rt.delete_fdb(fdb_entry(link, mac, destination)).await,
        Entry::Neighbour { address, mac } => rt.delete_neighbour(neighbour(link, address, mac)).await,
        Entry::Route { .. } => match route(&entry, link) {
            Some(route) => rt.delete_route(route).await,
            None => Ok(()),
        },
    }
}

fn fdb_entry(link: u32, mac: MacAddr, destination: IpAddr) -> FdbEntry {
    FdbEntry {
        link,
        mac: mac.octets(),
        destination,
    }
}

fn neighbour(link: u32, address: IpAddr, mac: MacAddr) -> Neighbour {
    Neighbour {
        link,
        address,
        mac: mac.octets(),
    }
}
