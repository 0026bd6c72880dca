//! Computes the operations between two states of one virtual service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_netlink::ipvs::{Connections, Destination, Identity, Operation, Service, Virtual};

use super::desired::{DesiredService, ElementKey};
use super::plan::ObservedService;

/// The keys of the elements that several virtual services may share.
pub(super) fn shared_element_keys(desired: Option<&DesiredService>) -> BTreeSet<ElementKey> {
    element_keys(desired)
        .filter(|key| key.frontend().is_none())
        .collect()
}

/// The keys of the elements that belong to this virtual service alone.
pub(super) fn exclusive_element_keys(desired: Option<&DesiredService>) -> BTreeSet<ElementKey> {
    element_keys(desired)
        .filter(|key| key.frontend().is_some())
        .collect()
}

fn element_keys(desired: Option<&DesiredService>) -> impl Iterator<Item = ElementKey> {
    desired
        .into_iter()
        .flat_map(|service| &service.element_keys)
        .copied()
}

pub(super) fn is_idle(connections: &Connections) -> bool {
    connections.active == 0 && connections.inactive == 0
}

fn service(at: Virtual, desired: &DesiredService) -> Service {
    Service {
        identity: Identity::Address(at),
        scheduler: desired.scheduler.into(),
        flags: desired.flags,
        persistence: desired.persistence,
    }
}

/// The state of a virtual service in the kernel after a plan is applied.
pub(super) fn expected_service(
    at: Virtual,
    desired: &DesiredService,
    draining: &BTreeSet<SocketAddr>,
) -> ObservedService {
    let active = desired.destinations.iter().map(|(at, weight)| (*at, *weight));
    let draining = draining.iter().map(|at| (*at, 0));

    ObservedService {
        service: service(at, desired),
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
    observed: Option<&ObservedService>,
    desired: Option<&DesiredService>,
    ops: &mut Vec<Operation>,
) -> BTreeSet<SocketAddr> {
    let identity = Identity::Address(at);
    let mut draining = BTreeSet::new();
    let Some(desired) = desired else {
        if observed.is_some() {
            ops.push(Operation::DeleteService(identity));
        }
        return draining;
    };

    let service = service(at, desired);
    match observed {
        None => ops.push(Operation::AddService(service)),
        Some(observed) if observed.service != service => ops.push(Operation::SetService(service)),
        Some(_) => {}
    }

    let none = BTreeMap::new();
    let current = observed.map_or(&none, |observed| &observed.destinations);
    for (endpoint, weight) in &desired.destinations {
        let target = Destination::masquerade(*endpoint, *weight);
        match current.get(endpoint) {
            None => ops.push(Operation::AddDestination(identity, target)),
            Some((destination, _)) if *destination != target => {
                ops.push(Operation::SetDestination(identity, target))
            }
            Some(_) => {}
        }
    }

    for (endpoint, (destination, connections)) in current {
        if desired.destinations.contains_key(endpoint) {
            continue;
        }

        let accepts_new = destination.weight != 0;
        // The counters lag, so trust them only if the endpoint received no new connections.
        let is_idle = !accepts_new && connections.as_ref().is_some_and(is_idle);
        if !desired.drains || is_idle {
            ops.push(Operation::DeleteDestination(identity, *endpoint));
            continue;
        }

        draining.insert(*endpoint);
        if accepts_new {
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
    let name_changed = before.map(|service| &service.name) != after.map(|service| &service.name);
    let old = exclusive_element_keys(before);
    let new = exclusive_element_keys(after);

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
