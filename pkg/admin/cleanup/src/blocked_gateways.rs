//! Removes svcnet's route to the Service range if it prevents this host from reaching its gateway.

use std::net::IpAddr;

use svcnet_check::range_overlaps::{AddressRole, Host};
use svcnet_netlink::Rtnl;
use svcnet_netlink::route::{PROTOCOL_SVCNET, RouteFilter};

use crate::apply::apply;
use crate::plan::{Operation, PROXY_TABLE, Plan, existing_tables};

/// Removes routes of an earlier run that make this host unreachable. Called after a failed start or when a
/// new gateway appears.
pub fn free_gateways() {
    let repaired = plan_gateway_repair().and_then(|plan| {
        apply(&plan, &mut |operation, result| match result {
            Ok(()) => tracing::warn!("{operation}: it blocked this host's gateway"),
            Err(error) => tracing::warn!("cannot {operation}: {error:#}"),
        })
    });
    if let Err(error) = repaired {
        tracing::debug!("cannot check whether this host reaches its gateways: {error:#}");
    }
}

/// Plans the removal of svcnet's route to the Service range if it hides a gateway of this host. The proxy's
/// rules are removed too, because they drop packets to unassigned addresses in that range.
pub(crate) fn plan_gateway_repair() -> anyhow::Result<Plan> {
    let host = Host::read(&[])?;
    let mut rtnl = Rtnl::open()?;
    let filter = RouteFilter {
        protocol: Some(PROTOCOL_SVCNET),
        ..RouteFilter::default()
    };
    let mut routes = rtnl.routes(filter)?;

    // The host's own route to a gateway may be more specific than svcnet's.
    let mut gateway_links: Vec<(IpAddr, u32)> = Vec::new();
    for (address, role) in &host.needed {
        if matches!(role, AddressRole::Gateway(_))
            && let Some(route) = rtnl.route_to(*address)?
        {
            gateway_links.push((*address, route.link));
        }
    }

    routes.retain(|route| {
        gateway_links
            .iter()
            .any(|(gateway, link)| route.link == *link && route.destination.contains(gateway))
    });
    if routes.is_empty() {
        return Ok(Plan::default());
    }

    let mut operations: Vec<Operation> = routes.into_iter().map(Operation::Route).collect();
    for table in existing_tables()? {
        if table.name == PROXY_TABLE {
            operations.push(Operation::Table(table));
        }
    }
    Ok(Plan::from_operations(operations))
}
