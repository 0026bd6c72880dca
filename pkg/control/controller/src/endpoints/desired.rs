//! Determines the desired endpoints of a Service: from the pods that it selects, or from the Endpoints that a
//! user wrote.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use svcnet_model::wellknown::{LABEL_MANAGED_BY, LABEL_SERVICE_NAME};

use super::model::{
    ANNOTATION_LEADER, ANNOTATION_OVER_CAPACITY, Address, Distribution, ENDPOINTS_MANAGER, Endpoint,
    Endpoints, Family, ForeignMetadata, Hints, LABEL_ENDPOINTS_MANAGED_BY, LABEL_HEADLESS, LABEL_SKIP_MIRROR,
    Labels, MANAGER_MIRRORED, MANAGER_SELECTED, Pod, Port, Service, Subset,
};
use super::subsets::{self, SubsetEntry};
use super::topology::HintsDisabledReason;

/// Mirrored addresses of one subset of an Endpoints object.
const MIRRORED_MAX: usize = 1000;

/// Endpoints that serve the same ports on addresses of one family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) family: Family,
    /// The ports, in the Service's order.
    pub(super) ports: Vec<Port>,
    pub(super) endpoints: Vec<Endpoint>,
}

/// The desired slices and Endpoints of a Service.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Desired {
    /// The Service does not exist, or gets no endpoints from this controller.
    Nothing,
    Selected {
        /// At least one group per family, possibly without endpoints.
        groups: Vec<Group>,
        labels: Labels,
        owner: OwnerReference,
        endpoints: Endpoints,
        over_capacity: bool,
        /// Time of the newest change that caused it.
        newest: Option<Timestamp>,
        /// The result of assigning topology hints, if the Service requests them.
        hints_result: Option<Result<(), HintsDisabledReason>>,
    },
    /// The Service has Endpoints that a user writes.
    Mirrored {
        groups: Vec<Group>,
        labels: Labels,
        annotations: Labels,
        owner: OwnerReference,
    },
    /// The Service no longer has a selector: its Endpoints and slices are kept, and users may edit them.
    Unchanged { owner: String },
}

/// The endpoints of the pods that the Service selects. `assign_hints` sets the topology hints of the
/// endpoints of a family.
pub(super) fn selected<'a>(
    service: &Service,
    pods: &[&'a Pod],
    zone_of: impl Fn(&str) -> Option<&'a str>,
    assign_hints: impl Fn(&mut [Group], Family) -> Result<(), HintsDisabledReason>,
) -> Desired {
    let addressed_pods: Vec<&Pod> = pods
        .iter()
        .copied()
        .filter(|pod| !pod.addresses.is_empty())
        .collect();

    let mut groups = Vec::new();
    for family in service.families.iter().copied() {
        let found = groups_of(service, &addressed_pods, family, &zone_of);
        if found.is_empty() {
            groups.push(Group {
                family,
                ports: Vec::new(),
                endpoints: Vec::new(),
            });
        }
        groups.extend(found);
    }

    let mut hints_result = None;
    if service.distribution == Distribution::TopologyAware {
        // If one family gets no hints, the other family may still get them.
        let mut result = Ok(());
        for family in &service.families {
            result = result.and(assign_hints(&mut groups, *family));
        }
        hints_result = Some(result);
    }

    let mut subsets = subsets_of(service, &addressed_pods);
    let over_capacity = subsets::truncate(&mut subsets);
    let newest = addressed_pods
        .iter()
        .filter_map(|pod| pod.ready_since)
        .max()
        .max(service.created);

    let mut labels = service.labels.clone();
    labels.remove(LABEL_HEADLESS);
    if service.headless {
        labels.insert(LABEL_HEADLESS.to_string(), String::new());
    }

    let mut endpoints_labels = labels.clone();
    endpoints_labels.insert(
        LABEL_ENDPOINTS_MANAGED_BY.to_string(),
        ENDPOINTS_MANAGER.to_string(),
    );

    Desired::Selected {
        groups,
        labels: slice_labels(labels, &service.name, MANAGER_SELECTED),
        owner: owner("Service", &service.name, &service.uid),
        endpoints: Endpoints {
            subsets,
            labels: endpoints_labels,
            annotations: Labels::new(),
            foreign: ForeignMetadata::default(),
        },
        over_capacity,
        newest,
        hints_result,
    }
}

/// Whether Endpoints opt out of mirroring (pkg/controller/endpointslicemirroring: shouldMirror).
pub(super) fn skips_mirroring(endpoints: &Endpoints) -> bool {
    let skips = endpoints.labels.get(LABEL_SKIP_MIRROR);
    skips.is_some_and(|value| value == "true") || endpoints.annotations.contains_key(ANNOTATION_LEADER)
}

/// The endpoints mirrored from the Endpoints object with the Service's name.
pub(super) fn mirrored(name: &str, uid: &str, endpoints: &Endpoints) -> Desired {
    let mut groups: BTreeMap<(Family, Vec<Port>), Group> = BTreeMap::new();
    let subsets = if skips_mirroring(endpoints) {
        &[]
    } else {
        endpoints.subsets.as_slice()
    };

    for subset in subsets {
        let ready = subset.ready.iter().map(|address| (address, true));
        let not_ready = subset.not_ready.iter().map(|address| (address, false));
        for (address, ready) in ready.chain(not_ready).take(MIRRORED_MAX) {
            let family = Family::of(address.ip);
            let group = groups
                .entry((family, sorted_ports(&subset.ports)))
                .or_insert_with(|| Group {
                    family,
                    ports: subset.ports.clone(),
                    endpoints: Vec::new(),
                });
            group.endpoints.push(Endpoint {
                address: address.ip,
                ready,
                serving: None,
                terminating: None,
                hostname: address.hostname.clone(),
                node: address.node.clone(),
                zone: None,
                hints: Hints::default(),
                target: address.target.clone(),
            });
        }
    }

    let mut annotations = endpoints.annotations.clone();
    annotations.remove(ANNOTATION_OVER_CAPACITY);

    Desired::Mirrored {
        groups: groups.into_values().collect(),
        labels: slice_labels(endpoints.labels.clone(), name, MANAGER_MIRRORED),
        annotations,
        owner: owner("Endpoints", name, uid),
    }
}

/// Ports in a canonical order, for comparison.
pub(super) fn sorted_ports(ports: &[Port]) -> Vec<Port> {
    let mut ports = ports.to_vec();
    ports.sort();
    ports
}

fn owner(kind: &str, name: &str, uid: &str) -> OwnerReference {
    OwnerReference {
        api_version: "v1".to_string(),
        kind: kind.to_string(),
        name: name.to_string(),
        uid: uid.to_string(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

fn slice_labels(mut labels: Labels, service: &str, manager: &str) -> Labels {
    labels.insert(LABEL_SERVICE_NAME.to_string(), service.to_string());
    labels.insert(LABEL_MANAGED_BY.to_string(), manager.to_string());
    labels
}

fn ports_on(service: &Service, pod: &Pod) -> Vec<Port> {
    service
        .ports
        .iter()
        .filter_map(|port| port.resolve(pod))
        .collect()
}

/// Pairs each pod with the condition `terminating` of its endpoint.
///
/// Pods on a node that shuts down are drained only if another node can take over. Otherwise they stay ready,
/// because their clients may need them to terminate, and DNS does not fall back to terminating endpoints.
fn with_terminating<'a>(pods: &[&'a Pod]) -> impl Iterator<Item = (&'a Pod, bool)> {
    let departing: BTreeSet<_> = pods
        .iter()
        .filter(|pod| pod.departing)
        .map(|pod| pod.node.as_deref())
        .collect();
    let can_drain = pods
        .iter()
        .any(|pod| pod.ready && !pod.terminating && !departing.contains(&pod.node.as_deref()));
    pods.iter()
        .map(move |&pod| (pod, pod.terminating || (pod.departing && can_drain)))
}

/// The condition `ready` of a pod's endpoint.
fn is_ready_endpoint(service: &Service, pod: &Pod, terminating: bool) -> bool {
    service.publish_not_ready || (pod.ready && !terminating)
}

fn groups_of<'a>(
    service: &Service,
    pods: &[&'a Pod],
    family: Family,
    zone_of: &impl Fn(&str) -> Option<&'a str>,
) -> Vec<Group> {
    let mut groups: BTreeMap<Vec<Port>, Group> = BTreeMap::new();
    for (pod, terminating) in with_terminating(pods) {
        let Some(address) = pod.address(family) else {
            continue;
        };

        let ports = ports_on(service, pod);
        let group = groups.entry(sorted_ports(&ports)).or_insert_with(|| Group {
            family,
            ports,
            endpoints: Vec::new(),
        });

        let ready = is_ready_endpoint(service, pod, terminating);
        let zone = pod.node.as_deref().and_then(zone_of);
        group.endpoints.push(Endpoint {
            address,
            ready,
            serving: Some(pod.ready),
            terminating: Some(terminating),
            hostname: pod.hostname_in(service),
            node: pod.node.clone(),
            zone: zone.map(ToString::to_string),
            hints: service.distribution.hints(ready, pod.node.as_deref(), zone),
            target: Some(pod.target.clone()),
        });
    }

    groups.into_values().collect()
}

/// Endpoints have neither terminating pods nor a second family. Clients that need those read slices.
fn subsets_of(service: &Service, pods: &[&Pod]) -> Vec<Subset> {
    let family = service.families.first().copied().unwrap_or(Family::V4);
    let mut entries = Vec::new();

    for (pod, terminating) in with_terminating(pods) {
        if terminating && !service.publish_not_ready {
            continue;
        }
        let Some(ip) = pod.address(family) else { continue };

        let address = Address {
            ip,
            hostname: pod.hostname_in(service),
            node: pod.node.clone(),
            target: Some(pod.target.clone()),
        };
        let ready = is_ready_endpoint(service, pod, terminating);

        if service.headless && service.ports.is_empty() {
            entries.push(SubsetEntry {
                address,
                port: None,
                ready,
            });
            continue;
        }

        for port in ports_on(service, pod) {
            entries.push(SubsetEntry {
                address: address.clone(),
                port: Some(port),
                ready,
            });
        }
    }

    subsets::repack(entries)
}
