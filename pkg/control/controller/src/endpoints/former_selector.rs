//! Endpoints of a Service whose selector was removed: detects which slices were created from the selector,
//! and whether a user has edited the Endpoints since.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::desired::skips_mirroring;
use super::model::{ANNOTATION_OVER_CAPACITY, Endpoints, Family, MANAGER_SELECTED, Port, Service, Slice};
use crate::versioned_index::Version;

type Versioned<'a> = (&'a Version, &'a Slice);

/// The slices that were created from the selector of this Service.
pub(super) fn slices_of<'a>(service: &Service, slices: &BTreeMap<&str, Versioned<'a>>) -> Vec<Versioned<'a>> {
    slices
        .values()
        .copied()
        .filter(|(_, slice)| {
            slice.manager() == MANAGER_SELECTED
                && slice.owner.as_ref().is_some_and(|owner| owner.uid == service.uid)
        })
        .collect()
}

/// Whether a user has written the Endpoints: no slice from the selector remains, or the Endpoints are newer
/// than the slices and have other addresses or ports.
pub(super) fn is_edited(
    service: &Service,
    version: &Version,
    endpoints: &Endpoints,
    previous: &[Versioned<'_>],
) -> bool {
    if previous.is_empty() {
        return true;
    }

    let is_newest = previous.iter().all(|(slice, _)| version.is_newer_than(slice));
    is_newest && !skips_mirroring(endpoints) && !has_same_addresses(service, endpoints, previous)
}

/// One port of an address, in a form in which slices and Endpoints can be compared.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServedPort<'a> {
    ip: IpAddr,
    ready: bool,
    port: Option<&'a Port>,
}

type Served<'a> = BTreeSet<ServedPort<'a>>;

fn has_same_addresses(service: &Service, endpoints: &Endpoints, previous: &[Versioned<'_>]) -> bool {
    // Endpoints have only the first family, and no terminating pods unless not-ready addresses are published.
    let family = service.families.first().copied().unwrap_or(Family::V4);
    let mut in_slices = Served::new();
    for (_, slice) in previous.iter().filter(|(_, slice)| slice.family == family) {
        for endpoint in &slice.endpoints {
            if service.publish_not_ready || endpoint.terminating != Some(true) {
                add(&mut in_slices, endpoint.address, endpoint.ready, &slice.ports);
            }
        }
    }

    let mut in_endpoints = Served::new();
    for subset in &endpoints.subsets {
        let ready = subset.ready.iter().map(|address| (address.ip, true));
        let not_ready = subset.not_ready.iter().map(|address| (address.ip, false));
        for (ip, ready) in ready.chain(not_ready) {
            add(&mut in_endpoints, ip, ready, &subset.ports);
        }
    }

    if endpoints.annotations.contains_key(ANNOTATION_OVER_CAPACITY) {
        return in_endpoints.is_subset(&in_slices);
    }

    // A pod without any of the ports is in a slice, but not in the Endpoints.
    let has_ports = in_endpoints.iter().any(|served| served.port.is_some());
    in_slices.retain(|served| served.port.is_some() || !has_ports);
    in_endpoints == in_slices
}

fn add<'a>(into: &mut Served<'a>, ip: IpAddr, ready: bool, ports: &'a [Port]) {
    if ports.is_empty() {
        into.insert(ServedPort {
            ip,
            ready,
            port: None,
        });
    }
    into.extend(ports.iter().map(|port| ServedPort {
        ip,
        ready,
        port: Some(port),
    }));
}
