//! Writes the addresses of the devices, and the routes from pods to the addresses of nodes.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use svcnet_netlink::addr::Address;
use svcnet_netlink::network_rule::NetworkRule;
use svcnet_netlink::nft::{Family, Table};
use svcnet_netlink::route::Route;
use svcnet_netlink::rt::Shared;
use svcnet_netlink::{Rtnl, rt};
use svcnet_wireguard::Handle;

use super::rules::TABLE;
use super::{Channel, RANGE, TunnelRoute};
use crate::observe::is_link_local;
use crate::{Kernel, KernelError};

/// The routing table for pod traffic. svcnet's table numbers begin with its routing protocol number.
pub const ROUTING_TABLE: u32 = 11_551_820;
/// The rule priority, just before the main table.
const RULE_PRIORITY: u32 = 32_700;

pub(super) async fn addresses(
    rt: &mut Rtnl<Shared>,
    link: u32,
    desired: &BTreeSet<IpNet>,
) -> Result<(), rt::Error> {
    let observed: BTreeSet<IpNet> = rt
        .addresses(Some(link))
        .await?
        .into_iter()
        .map(|address| address.net)
        .filter(|net| !is_link_local(*net))
        .collect();

    for net in observed.difference(desired).copied() {
        rt.delete_address(Address { link, net }).await?;
    }
    for net in desired.difference(&observed).copied() {
        if RANGE.contains(&net) {
            rt.replace_link_scoped_address(Address { link, net }).await?;
        } else {
            rt.replace_address(Address { link, net }).await?;
        }
    }

    Ok(())
}

/// Sets the routes of [`ROUTING_TABLE`], and the rules that send packets from `sources` there.
pub(super) async fn pod_routes(
    rt: &mut Rtnl<Shared>,
    sources: &[IpNet],
    routes: &BTreeMap<IpNet, TunnelRoute>,
    devices: &BTreeMap<Channel, Handle>,
) -> Result<(), rt::Error> {
    let desired: BTreeSet<Route> = routes
        .iter()
        .filter_map(|(to, route)| {
            let device = devices.get(&route.channel)?;
            Some(Route {
                mtu: route.mtu,
                ..Route::on_link(*to, device.index)
            })
        })
        .collect();
    let observed: BTreeSet<Route> = rt.routes_in(ROUTING_TABLE).await?.into_iter().collect();

    for route in desired.difference(&observed) {
        rt.replace_route_in(ROUTING_TABLE, *route).await?;
    }

    let obsolete = observed
        .iter()
        .filter(|route| !routes.contains_key(&route.destination));
    for route in obsolete {
        rt.delete_route_in(ROUTING_TABLE, *route).await?;
    }

    let desired: BTreeSet<NetworkRule> = sources
        .iter()
        .map(|source| NetworkRule {
            priority: RULE_PRIORITY,
            source: *source,
            table: ROUTING_TABLE,
        })
        .collect();
    let observed: BTreeSet<NetworkRule> = rt.network_rules(ROUTING_TABLE).await?.into_iter().collect();

    for rule in desired.difference(&observed) {
        rt.add_network_rule(*rule).await?;
    }
    for rule in observed.difference(&desired) {
        rt.delete_network_rule(*rule).await?;
    }
    Ok(())
}

/// Removes all WireGuard state. The routes are deleted with their links.
pub(super) async fn remove_all(kernel: &mut Kernel<Shared>) -> Result<(), KernelError> {
    pod_routes(&mut kernel.rt, &[], &BTreeMap::new(), &BTreeMap::new()).await?;
    for family in [Family::Ip, Family::Ip6] {
        kernel.nft.remove(&Table::new(family, TABLE))?;
    }

    // Remove the direct device last: if the next agent finds it, it resumes this cleanup.
    for channel in Channel::ALL.into_iter().rev() {
        kernel.rt.delete_link_named(channel.link()).await?;
    }
    Ok(())
}
