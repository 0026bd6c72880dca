//! Converts EndpointSlices and Endpoints from and to API objects.

use std::borrow::Cow;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use svcnet_model::types::{Protocol, legacy};
use svcnet_model::wellknown::{LABEL_MANAGED_BY, LABEL_SERVICE_NAME};
use svcnet_runtime::Interned;

use super::model::{
    ANNOTATION_TRIGGER_TIME, Address, ENDPOINTS_MANAGER, Endpoint, Endpoints, Family, ForeignMetadata, Hints,
    LABEL_ENDPOINTS_MANAGED_BY, Labels, MANAGER_MIRRORED, MANAGER_SELECTED, Port, ServiceSlice, Slice,
    Subset, Target, collect_exactly,
};

const ANNOTATION_LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

impl Slice {
    /// Returns `None` unless one of this controller's two managers owns the slice.
    pub(super) fn from_object(object: &discovery::EndpointSlice) -> Option<ServiceSlice> {
        let labels = object.metadata.labels.clone()?;
        let manager = labels.get(LABEL_MANAGED_BY)?;
        if manager != MANAGER_SELECTED && manager != MANAGER_MIRRORED {
            return None;
        }
        let service = labels.get(LABEL_SERVICE_NAME)?.clone();

        let mut foreign = ForeignMetadata::of(&object.metadata);
        let own: Vec<OwnerReference> = foreign
            .owners
            .extract_if(.., |owner| is_managed_owner(owner, &service))
            .collect();
        foreign.owners.shrink_to_fit();

        let slice = Self {
            family: Family::parse(&object.address_type)?,
            ports: collect_exactly(object.ports.iter().flatten().map(Port::from_slice)),
            endpoints: collect_exactly(
                object
                    .endpoints
                    .iter()
                    .flatten()
                    .filter_map(Endpoint::from_object),
            ),
            labels,
            annotations: annotations_of(&object.metadata),
            owner: own.into_iter().next(),
            foreign,
        };
        Some(ServiceSlice { service, slice })
    }

    pub(super) fn manager(&self) -> &str {
        self.labels
            .get(LABEL_MANAGED_BY)
            .map(String::as_str)
            .unwrap_or_default()
    }

    pub(super) fn to_object(&self, metadata: ObjectMeta) -> discovery::EndpointSlice {
        let mut metadata = with_labels(metadata, &self.labels, &self.annotations);
        metadata.owner_references = self.owner.clone().map(|owner| vec![owner]);
        self.foreign.add_to(&mut metadata);

        discovery::EndpointSlice {
            metadata,
            address_type: self.family.as_str().to_string(),
            endpoints: Some(self.endpoints.iter().map(Endpoint::to_object).collect()),
            ports: Some(self.ports.iter().map(Port::to_slice).collect()),
        }
    }
}

impl Endpoint {
    fn from_object(object: &discovery::Endpoint) -> Option<Self> {
        let conditions = object.conditions.clone().unwrap_or_default();
        Some(Self {
            address: legacy::address(object.addresses.first()?)?,
            ready: conditions.ready.unwrap_or(true),
            serving: conditions.serving,
            terminating: conditions.terminating,
            hostname: object.hostname.clone(),
            node: object.node_name.clone(),
            zone: object.zone.clone(),
            hints: object.hints.as_ref().map(Hints::from_object).unwrap_or_default(),
            target: object
                .target_ref
                .as_ref()
                .map(|reference| Interned::of(&Target::from_object(reference))),
        })
    }

    fn to_object(&self) -> discovery::Endpoint {
        discovery::Endpoint {
            addresses: vec![self.address.to_string()],
            conditions: Some(discovery::EndpointConditions {
                ready: Some(self.ready),
                serving: self.serving,
                terminating: self.terminating,
            }),
            hostname: self.hostname.clone(),
            node_name: self.node.clone(),
            zone: self.zone.clone(),
            hints: self.hints.to_object(),
            target_ref: self.target.as_deref().map(Target::to_object),
            ..discovery::Endpoint::default()
        }
    }
}

impl Hints {
    fn from_object(object: &discovery::EndpointHints) -> Self {
        Self {
            zones: object
                .for_zones
                .iter()
                .flatten()
                .map(|zone| zone.name.clone())
                .collect(),
            nodes: object
                .for_nodes
                .iter()
                .flatten()
                .map(|node| node.name.clone())
                .collect(),
        }
    }

    fn to_object(&self) -> Option<discovery::EndpointHints> {
        if *self == Self::default() {
            return None;
        }

        Some(discovery::EndpointHints {
            for_zones: optional_list(&self.zones, |name| discovery::ForZone { name: name.clone() }),
            for_nodes: optional_list(&self.nodes, |name| discovery::ForNode { name: name.clone() }),
        })
    }
}

impl Target {
    fn from_object(object: &core::ObjectReference) -> Self {
        Self {
            kind: match object.kind.as_deref() {
                Some("Pod") => Cow::Borrowed("Pod"),
                other => Cow::Owned(other.unwrap_or_default().to_string()),
            },
            namespace: object.namespace.clone().unwrap_or_default(),
            name: object.name.clone().unwrap_or_default(),
            uid: object.uid.clone().unwrap_or_default(),
        }
    }

    fn to_object(&self) -> core::ObjectReference {
        core::ObjectReference {
            kind: optional_text(&self.kind),
            namespace: optional_text(&self.namespace),
            name: optional_text(&self.name),
            uid: optional_text(&self.uid),
            ..core::ObjectReference::default()
        }
    }
}

impl Port {
    fn from_slice(port: &discovery::EndpointPort) -> Self {
        Self {
            name: port.name.clone().unwrap_or_default(),
            number: port.port.unwrap_or_default(),
            protocol: Protocol::parse(port.protocol.as_deref()).unwrap_or(Protocol::Tcp),
            app_protocol: port.app_protocol.clone(),
        }
    }

    fn to_slice(&self) -> discovery::EndpointPort {
        discovery::EndpointPort {
            name: Some(self.name.clone()),
            port: Some(self.number),
            protocol: Some(self.protocol.as_str().to_string()),
            app_protocol: self.app_protocol.clone(),
        }
    }

    fn from_subset(port: &core::EndpointPort) -> Self {
        Self {
            name: port.name.clone().unwrap_or_default(),
            number: port.port,
            protocol: Protocol::parse(port.protocol.as_deref()).unwrap_or(Protocol::Tcp),
            app_protocol: port.app_protocol.clone(),
        }
    }

    fn to_subset(&self) -> core::EndpointPort {
        core::EndpointPort {
            name: optional_text(&self.name),
            port: self.number,
            protocol: Some(self.protocol.as_str().to_string()),
            app_protocol: self.app_protocol.clone(),
        }
    }
}

impl Address {
    fn from_object(object: &core::EndpointAddress) -> Option<Self> {
        Some(Self {
            ip: legacy::address(&object.ip)?,
            hostname: object.hostname.clone(),
            node: object.node_name.clone(),
            target: object
                .target_ref
                .as_ref()
                .map(|reference| Interned::of(&Target::from_object(reference))),
        })
    }

    fn to_object(&self) -> core::EndpointAddress {
        core::EndpointAddress {
            ip: self.ip.to_string(),
            hostname: self.hostname.clone(),
            node_name: self.node.clone(),
            target_ref: self.target.as_deref().map(Target::to_object),
        }
    }
}

impl Subset {
    fn from_object(object: &core::EndpointSubset) -> Self {
        Self {
            ready: addresses_of(object.addresses.as_deref()),
            not_ready: addresses_of(object.not_ready_addresses.as_deref()),
            ports: collect_exactly(object.ports.iter().flatten().map(Port::from_subset)),
        }
    }

    fn to_object(&self) -> core::EndpointSubset {
        core::EndpointSubset {
            addresses: optional_list(&self.ready, Address::to_object),
            not_ready_addresses: optional_list(&self.not_ready, Address::to_object),
            ports: optional_list(&self.ports, Port::to_subset),
        }
    }
}

impl Endpoints {
    pub(super) fn from_object(object: &core::Endpoints) -> Self {
        Self {
            subsets: collect_exactly(object.subsets.iter().flatten().map(Subset::from_object)),
            labels: object.metadata.labels.clone().unwrap_or_default(),
            annotations: annotations_of(&object.metadata),
            foreign: ForeignMetadata::of(&object.metadata),
        }
    }

    pub(super) fn to_object(&self, metadata: ObjectMeta) -> core::Endpoints {
        let mut metadata = with_labels(metadata, &self.labels, &self.annotations);

        self.foreign.add_to(&mut metadata);

        core::Endpoints {
            metadata,
            subsets: optional_list(&self.subsets, Subset::to_object),
        }
    }

    /// Whether an endpoints controller created the object from a selector.
    pub(super) fn is_managed(&self) -> bool {
        self.labels
            .get(LABEL_ENDPOINTS_MANAGED_BY)
            .is_some_and(|manager| manager == ENDPOINTS_MANAGER)
    }
}

impl ForeignMetadata {
    fn of(metadata: &ObjectMeta) -> Self {
        let annotations = metadata.annotations.as_ref();
        Self {
            owners: metadata.owner_references.clone().unwrap_or_default(),
            finalizers: metadata.finalizers.clone().unwrap_or_default(),
            last_applied: annotations.and_then(|all| all.get(ANNOTATION_LAST_APPLIED).cloned()),
        }
    }

    fn add_to(&self, metadata: &mut ObjectMeta) {
        for owner in &self.owners {
            metadata
                .owner_references
                .get_or_insert_default()
                .push(owner.clone());
        }
        for finalizer in &self.finalizers {
            metadata
                .finalizers
                .get_or_insert_default()
                .push(finalizer.clone());
        }

        if let Some(applied) = &self.last_applied {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(ANNOTATION_LAST_APPLIED.to_string(), applied.clone());
        }
    }
}

fn addresses_of(list: Option<&[core::EndpointAddress]>) -> Vec<Address> {
    collect_exactly(list.unwrap_or_default().iter().filter_map(Address::from_object))
}

/// Converts a list that the API omits if it is empty.
fn optional_list<T, U>(list: &[T], convert: fn(&T) -> U) -> Option<Vec<U>> {
    if list.is_empty() {
        return None;
    }
    Some(list.iter().map(convert).collect())
}

fn optional_text(text: &str) -> Option<String> {
    if text.is_empty() {
        None
    } else {
        Some(text.to_string())
    }
}

/// Whether a slice's reference is the one that this controller writes. A slice can have only one controller.
fn is_managed_owner(owner: &OwnerReference, service: &str) -> bool {
    let is_of_service = matches!(owner.kind.as_str(), "Service" | "Endpoints") && owner.name == service;
    owner.controller == Some(true) || (owner.api_version == "v1" && is_of_service)
}

fn with_labels(mut metadata: ObjectMeta, labels: &Labels, annotations: &Labels) -> ObjectMeta {
    metadata.labels = Some(labels.clone());
    let observed = metadata.annotations.get_or_insert_default();
    observed.extend(annotations.clone());
    metadata
}

fn annotations_of(metadata: &ObjectMeta) -> Labels {
    let mut annotations = metadata.annotations.clone().unwrap_or_default();
    annotations.remove(ANNOTATION_TRIGGER_TIME);
    annotations.remove(ANNOTATION_LAST_APPLIED);

    // An emptied `BTreeMap` keeps its root node of 560 bytes, while a new one allocates nothing.
    if annotations.is_empty() {
        return Labels::new();
    }
    annotations
}
