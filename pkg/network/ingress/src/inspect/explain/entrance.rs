//! Determines the entrance at which a request arrives.

use svcnet_model::ingress_names::entrance_service;

use super::entry_point;
use crate::desired::Desired;
use crate::gateway::EntryPoint;
use crate::routing::request::Request;
use crate::routing::table::Table;
use crate::view::View;

/// Where a client's connection arrives.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Arrival<'a> {
    /// The client is assumed to connect to an entrance that has the host.
    Unknown,
    /// At a port of a node.
    Node,
    /// At the Service `NAMESPACE/NAME`.
    Service(&'a str),
    /// At a port of a Gateway's Service `NAMESPACE/NAME`. The URL may have that port's node port instead.
    Listener(&'a str, u16),
}

/// The entrance of a request; `None` for the default one and for Gateways.
pub(super) fn select(
    desired: &Desired,
    request: &Request<'_>,
    port: Option<u16>,
    arrival: Arrival<'_>,
) -> Option<String> {
    match arrival {
        Arrival::Unknown if port.is_none_or(|port| port == request.scheme.port()) => {
            for_host(desired, &request.host_name()).cloned()
        }
        Arrival::Unknown | Arrival::Node | Arrival::Listener(..) => None,
        Arrival::Service(service) => {
            let mut names = desired.entrances.keys();
            names
                .find(|name| entrance_service(name).to_string() == service)
                .cloned()
        }
    }
}

/// The entry point of a request. A Gateway's own address serves only its routes, and no other address does.
pub(super) fn entry_point_at(
    view: &View,
    table: &Table,
    request: &Request<'_>,
    port: Option<u16>,
    arrival: Arrival<'_>,
) -> EntryPoint {
    let assumed = entry_point(table, request, port);
    let number = i64::from(match arrival {
        Arrival::Listener(_, number) => number,
        _ => port.unwrap_or(request.scheme.port()),
    });
    let mut gateways = view
        .services
        .iter()
        .filter(|(_, service)| service.gateway.is_some());

    match arrival {
        Arrival::Unknown => assumed,
        Arrival::Node => {
            let has_own_address = gateways.any(|(_, service)| {
                !service.external.is_empty()
                    && service.target(number).map(EntryPoint::Gateway) == Some(assumed)
            });
            if has_own_address {
                EntryPoint::Ingress
            } else {
                assumed
            }
        }
        Arrival::Service(name) | Arrival::Listener(name, _) => {
            match gateways.find(|(key, _)| key.to_string() == name) {
                Some((_, service)) => service.target(number).map_or(assumed, EntryPoint::Gateway),
                None => EntryPoint::Ingress,
            }
        }
    }
}

/// The entrance that matches a host most specifically. The default one wins a tie.
fn for_host<'d>(desired: &'d Desired, host: &str) -> Option<&'d String> {
    if has_exact_host(&desired.table, host) {
        return None;
    }

    let entrances = &desired.entrances;
    if let Some((name, _)) = entrances.iter().find(|(_, table)| has_exact_host(table, host)) {
        return Some(name);
    }
    if !desired.table.is_unknown_host(host) {
        return None;
    }

    let (name, _) = entrances.iter().find(|(_, table)| !table.is_unknown_host(host))?;
    Some(name)
}

fn has_exact_host(table: &Table, host: &str) -> bool {
    let dedicated = table.ports.values().map(|port| &port.routes);
    let mut routes = dedicated.chain([&*table.gateway]);
    table.names.get(host).is_some() || routes.any(|routes| routes.by_hostname.contains_key(host))
}

/// The name of an entrance with its addresses.
pub(super) fn describe(view: &View, name: &str) -> String {
    match view.entrance_addresses(name) {
        [] => format!("entrance {name}, which has no address"),
        addresses => format!("entrance {name} ({})", addresses.join(", ")),
    }
}
