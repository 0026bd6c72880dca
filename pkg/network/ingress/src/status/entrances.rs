//! Plans the Services of entrances, and the addresses and Events of their Ingresses.
//!
//! As for a Gateway, a LoadBalancer Service routes to dedicated ports on the nodes. Unlike a Gateway, an
//! entrance never falls back to the nodes' addresses, which may be public.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Value, json};
use svcnet_model::ingress_names::{LABEL_ENTRANCE, entrance_service, label_value};
use svcnet_model::types::ObjectKey;

use super::plan::Operation;
use crate::NAMESPACE;
use crate::gateway::object_writer::Rejections;
use crate::gateway::ports::{PORTS, SHARED};
use crate::gateway::services::{
    Kind, Objects, ServingNode, SliceOwner, assigned_ports, node_slices, service_ports,
};
use crate::view::View;
use crate::view::entrance::{Entrance, Entrances};
use crate::view::selection::Selection;

/// The nodes that listen for each entrance, by the name of its Service.
pub(crate) type EntranceNodes = BTreeMap<String, Vec<ServingNode>>;

#[derive(Debug, Default)]
pub(crate) struct EntranceObjects {
    pub(crate) objects: Objects,
    /// The Services of deleted entrances.
    pub(crate) obsolete: Vec<ObjectKey>,
    /// The nodes' ports that belong to entrances.
    pub(crate) ports: HashSet<u16>,
    /// The entrances for which no port is free.
    without_ports: Vec<String>,
}

/// The addresses that Ingresses have from their entrances. They are remembered so that they can be removed
/// with the class, before LAN names point to whichever Service gets them next.
#[derive(Debug, Default)]
pub(crate) struct PublishedAddresses(BTreeMap<ObjectKey, Vec<String>>);

pub(crate) fn objects(view: &View, entrances: &Entrances, nodes: &EntranceNodes) -> EntranceObjects {
    let mut planned = EntranceObjects::default();
    let mut assigned: HashSet<u16> = HashSet::new();
    for (key, service) in entrances.services.iter() {
        let ports = target_ports(view, key);
        assigned.extend(&ports);

        let class = ObjectKey::new("", &service.class);
        if entrances.classes.get(&class).is_some() {
            continue;
        }

        // The ports stay reserved until the Service is gone.
        planned.ports.extend(ports);
        if !entrances.classes.is_unknown(&class) {
            planned.obsolete.push(key.clone());
        }
    }

    // The writes are repeated when the namespace returns.
    let has_namespace = view
        .gateway
        .namespaces
        .get(&ObjectKey::new("", NAMESPACE))
        .is_some();
    if entrances.classes.is_empty() || !has_namespace {
        return planned;
    }

    assigned.extend(assigned_ports(view));

    for (class, entrance) in entrances.classes.iter() {
        let owner = SliceOwner {
            service: entrance_service(&class.name),
            label: LABEL_ENTRANCE,
            name: &class.name,
            references: owner_references(&class.name, entrance),
        };
        let Some(targets) = assign_ports(view, &owner.service, &assigned, &mut planned.ports) else {
            planned.without_ports.push(class.name.clone());
            continue;
        };

        let service = build_service(&owner, entrance, &targets);
        planned
            .objects
            .insert((Kind::Service, owner.service.clone()), service);

        // An invalid entrance keeps its address, but has no endpoints.
        let serving = match nodes.get(&owner.service.name) {
            Some(serving) if entrance.nodes.is_ok() => serving.as_slice(),
            _ => &[],
        };
        if view.services.get(&owner.service).is_some() {
            planned.objects.extend(node_slices(&owner, &targets, serving));
        }
    }

    planned
}

/// The nodes' ports that a Service routes to.
fn target_ports(view: &View, key: &ObjectKey) -> Vec<u16> {
    let Some(service) = view.services.get(key) else {
        return Vec::new();
    };
    SHARED
        .into_iter()
        .filter_map(|port| service.target(port))
        .collect()
}

/// Keeps the target ports of a Service, or selects ones that are neither `assigned` to any Service nor `used`
/// by this plan. Returns `None` if none is free.
fn assign_ports(
    view: &View,
    key: &ObjectKey,
    assigned: &HashSet<u16>,
    used: &mut HashSet<u16>,
) -> Option<BTreeMap<i64, u16>> {
    let mut targets = BTreeMap::new();
    for port in SHARED {
        let current = view.services.get(key).and_then(|service| service.target(port));
        let target = match current {
            Some(target) if !used.contains(&target) => target,
            _ => PORTS
                .clone()
                .find(|free| !assigned.contains(free) && !used.contains(free))?,
        };
        used.insert(target);
        targets.insert(port, target);
    }

    Some(targets)
}

fn owner_references(class: &str, entrance: &Entrance) -> Value {
    json!([{
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IngressClass",
        "name": class,
        "uid": entrance.uid,
        "controller": true,
    }])
}

fn build_service(owner: &SliceOwner<'_>, entrance: &Entrance, targets: &BTreeMap<i64, u16>) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": owner.service.name,
            "namespace": owner.service.namespace,
            "labels": {LABEL_ENTRANCE: label_value(owner.name)},
            "annotations": entrance.annotations,
            "ownerReferences": owner.references,
        },
        "spec": {
            "type": "LoadBalancer",
            "allocateLoadBalancerNodePorts": false,
            // Preserves the client's address, and lets only the entrance's nodes announce the Service's.
            "externalTrafficPolicy": "Local",
            "ipFamilyPolicy": "PreferDualStack",
            "ports": service_ports(targets),
        },
    })
}

impl PublishedAddresses {
    /// Plans the addresses of the Ingresses that have or had an entrance.
    pub(crate) fn plan(&mut self, view: &View, entrances: &Entrances, objects: &Selection) -> Vec<Operation> {
        let mut operations = Vec::new();
        for key in &objects.ingresses {
            let previous = self.0.remove(key);
            let Some(ingress) = view.ingresses.get(key) else {
                continue;
            };

            let desired: &[String] = match view.entrance(&ingress.class) {
                Some(name) if entrances.problem(name).is_some() => &[],
                Some(name) => view.entrance_addresses(name),
                None if previous.as_ref() == Some(&ingress.addresses) && !view.serves(&ingress.class) => &[],
                None => continue,
            };

            // Until they are removed, the addresses in the status are still svcnet's.
            let published = if desired.is_empty() {
                &ingress.addresses[..]
            } else {
                desired
            };
            if !published.is_empty() {
                self.0.insert(key.clone(), published.to_vec());
            }

            if ingress.addresses != desired {
                operations.push(Operation::SetAddresses {
                    ingress: key.clone(),
                    addresses: desired.to_vec(),
                });
            }
        }

        operations
    }
}

/// Why each entrance is not served, if it is not.
pub(crate) fn obstacles(
    view: &View,
    entrances: &Entrances,
    rejections: &Rejections,
) -> BTreeMap<String, String> {
    let without_ports = objects(view, entrances, &EntranceNodes::new()).without_ports;

    let mut obstacles = BTreeMap::new();
    for name in view.entrances() {
        let service = entrance_service(name);
        let message = match (entrances.problem(name), rejections.get(&service)) {
            (Some(problem), _) => format!("not served: {problem}"),
            (None, Some(reason)) => format!("the Service {service} of the entrance was rejected: {reason}"),
            (None, None) if without_ports.iter().any(|other| other == name) => {
                format!("not served: Gateways use all the nodes' ports that the entrance {name} could get")
            }
            (None, None) => continue,
        };

        obstacles.insert(name.to_string(), message);
    }
    obstacles
}

/// Plans the Events of Ingresses whose entrance is not served. `reported` holds the messages that already
/// have an Event.
pub(crate) fn plan_events(
    view: &View,
    objects: &Selection,
    obstacles: &BTreeMap<String, String>,
    reported: &BTreeSet<(ObjectKey, String)>,
) -> Vec<Operation> {
    let mut operations = Vec::new();
    for (key, ingress) in objects.ingresses_in(view) {
        if let Some(message) = view.entrance(&ingress.class).and_then(|name| obstacles.get(name))
            && !reported.contains(&(key.clone(), message.clone()))
        {
            operations.push(Operation::Report {
                ingress: key.clone(),
                uid: ingress.uid.clone(),
                reason: "EntranceUnavailable",
                message: message.clone(),
            });
        }
    }
    operations
}

#[cfg(test)]
mod tests;
