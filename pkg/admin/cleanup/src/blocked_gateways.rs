//! Removes svcnet's route to the Service range where it keeps this host from reaching its own gateway.

use std::net::IpAddr;

use svcnet_check::range_overlaps::{AddressRole, Host};
use svcnet_netlink::Rtnl;
use svcnet_netlink::route::{PROTOCOL_SVCNET, RouteFilter};

use crate::apply::apply;
use crate::plan::{Operation, Plan, TABLES, existing_tables};

/// For a start that was refused, or a new gateway: an earlier run may have left routes that cut this host off.
pub fn free_gateways() {
    let freed = obstacles_to_gateways().and_then(|plan| {
        apply(&plan, &mut |operation, done| match done {
            Ok(()) => tracing::warn!("{operation}: it blocked this host's gateway"),
            Err(error) => tracing::warn!("cannot {operation}: {error:#}"),
        })
    });
    if let Err(error) = freed {
        tracing::debug!("cannot check whether this host reaches its gateways: {error:#}");
    }
}

/// What keeps this host from reaching others through a gateway of its own: svcnet's route to the Service range. With it go the proxy's
/// rules, which drop packets to addresses there that no Service has.
pub(crate) fn obstacles_to_gateways() -> anyhow::Result<Plan> {
    let host = Host::read(&[])?;
    let mut rtnl = Rtnl::open()?;
    let filter = RouteFilter {
        protocol: Some(PROTOCOL_SVCNET),
        ..RouteFilter::default()
    };
    let mut routes = rtnl.routes(filter)?;
    // The host's own route to a gateway may be more specific than svcnet's.
    let mut taken: Vec<(IpAddr, u32)> = Vec::new();
    for (address, role) in &host.needed {
        if matches!(role, AddressRole::Gateway(_))
            && let Some(route) = rtnl.route_to(*address)?
        {
            taken.push((*address, route.link));
        }
    }
    routes.retain(|route| {
        let is_taken =
            |(gateway, link): &(IpAddr, u32)| route.link == *link && route.destination.contains(gateway);
        taken.iter().any(is_taken)
    });
    if routes.is_empty() {
        return Ok(Plan::default());
    }
    let rules = existing_tables()?
        .into_iter()
        .filter(|table| table.name == TABLES[0]);
    let routes = routes.into_iter().map(Operation::Route);
    Ok(Plan(routes.chain(rules.map(Operation::Table)).collect()))
}
