//! Compares two states of one virtual service. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_netlink::ipvs::{Connections, Destination, Identity, Operation, Service, Virtual};

use super::desired::{DesiredService, ElementKey};
use super::plan::ObservedService;

/// The keys of either the shared or the exclusive elements of a virtual service.
pub(super) fn element_keys(wanted: Option<&DesiredService>, shared: bool) -> BTreeSet<ElementKey> {
    let Some(wanted) = wanted else {
        return BTreeSet::new();
    };

    wanted
        .element_keys
        .iter()
        .copied()
        .filter(|element_key| element_key.frontend().is_none() == shared)
        .collect()
}

pub(super) fn is_idle(connections: &Connections) -> bool {
    connections.active == 0 && connections.inactive == 0
}

fn service(at: Virtual, wanted: &DesiredService) -> Service {
    Service {
        identity: Identity::Address(at),
        scheduler: wanted.scheduler.into(),
        flags: wanted.flags,
        persistence: wanted.persistence,
    }
}

/// The state of a virtual service in the kernel after a plan is applied.
pub(super) fn held(at: Virtual, wanted: &DesiredService, draining: &BTreeSet<SocketAddr>) -> ObservedService {
    let active = wanted.destinations.iter().map(|(at, weight)| (*at, *weight));
    let draining = draining.iter().map(|at| (*at, 0));

    ObservedService {
        service: service(at, wanted),
        destinations: active
            .chain(draining)
            .map(|(at, weight)| (at, (Destination::masquerade(at, weight), None)))
            .collect(),
    }
}

/// Adds the operations between two states of a virtual service, and returns the endpoints that drain from now
/// on.
pub(super) fn compare(
    at: Virtual,
    held: Option<&ObservedService>,
    wanted: Option<&DesiredService>,
    ops: &mut Vec<Operation>,
) -> BTreeSet<SocketAddr> {
    let identity = Identity::Address(at);
    let mut draining = BTreeSet::new();
    let Some(wanted) = wanted else {
        if held.is_some() {
            ops.push(Operation::DeleteService(identity));
        }
        return draining;
    };

    let service = service(at, wanted);
    match held {
        None => ops.push(Operation::AddService(service)),
        Some(held) if held.service != service => ops.push(Operation::SetService(service)),
        Some(_) => {}
    }

    let none = BTreeMap::new();
    let observed = held.map_or(&none, |held| &held.destinations);
    for (endpoint, weight) in &wanted.destinations {
        let desired = Destination::masquerade(*endpoint, *weight);
        match observed.get(endpoint) {
            None => ops.push(Operation::AddDestination(identity, desired)),
            Some((destination, _)) if *destination != desired => {
                ops.push(Operation::SetDestination(identity, desired))
            }
            Some(_) => {}
        }
    }

    for (endpoint, (destination, connections)) in observed {
        if wanted.destinations.contains_key(endpoint) {
            continue;
        }

        let takes_new = destination.weight != 0;
        // The counters lag, so trust them only if the endpoint received no new connections.
        let is_idle = !takes_new && connections.as_ref().is_some_and(is_idle);
        if !wanted.drains || is_idle {
            ops.push(Operation::DeleteDestination(identity, *endpoint));
            continue;
        }

        draining.insert(*endpoint);
        if takes_new {
            let destination = Destination {
                weight: 0,
                ..*destination
            };
            ops.push(Operation::SetDestination(identity, destination));
        }
    }

    draining
}

/// Adds the changes to the exclusive elements between two states of a virtual service.
pub(super) fn compare_elements(
    before: Option<&DesiredService>,
    after: Option<&DesiredService>,
    deletes: &mut Vec<ElementKey>,
    adds: &mut Vec<(ElementKey, Arc<str>)>,
) {
    let name_changed = before.map(|w| &w.name) != after.map(|w| &w.name);
    let old = element_keys(before, false);
    let new = element_keys(after, false);

    for element_key in &old {
        if name_changed || !new.contains(element_key) {
            deletes.push(*element_key);
        }
    }

    let Some(after) = after else { return };
    for element_key in &new {
        if name_changed || !old.contains(element_key) {
            adds.push((*element_key, after.name.clone()));
        }
    }
}
