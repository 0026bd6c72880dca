//! Builds the Services of Gateways. Their endpoints are the nodes that serve the Gateway.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::gateway::GROUP;
use svcnet_model::types::{Family, ObjectKey};
use svcnet_model::wellknown::{
    ANNOTATION_PORT_WEIGHTS_PREFIX, ANNOTATION_WEIGHTS, LABEL_MANAGED_BY, LABEL_SERVICE_NAME,
};
use svcnet_runtime::Index;

use super::attach::{Attachments, attach_forwarded, listeners};
use super::challenge_port::{self, CHALLENGE_PORT};
use super::forwards::{self, Forward};
use super::ports::{self, PORTS, label_value, service, service_key, service_name};
use crate::view::View;
use crate::view::gateway::{Gateway, LABEL_GATEWAY, Object};

/// The value of the managed-by label, and the field manager for these objects.
pub const MANAGER: &str = "svcnet-gateway";
/// MetalLB's annotation for specific addresses.
const ANNOTATION_ADDRESSES: &str = "metallb.io/loadBalancerIPs";

/// Objects to apply, by kind and key.
pub type Objects = BTreeMap<(Kind, ObjectKey), Value>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    EndpointSlice,
}

/// A node that is ready, and the ports at which its ingress accepts connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServingNode {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<u16>,
    /// The ports that the node's kernel forwards, and those at which its ingress listens for a single
    /// Gateway.
    pub forwarded: Vec<ForwardedPort>,
}

/// The Gateway or entrance that EndpointSlices belong to.
pub(crate) struct SliceOwner<'a> {
    pub(crate) service: ObjectKey,
    /// The label that identifies the owner by its `name`.
    pub(crate) label: &'static str,
    pub(crate) name: &'a str,
    pub(crate) references: Value,
}

/// Where clients reach a Gateway.
#[derive(Debug, Default)]
pub struct Reach {
    pub addresses: Vec<String>,
    /// Why a port is unreachable at these addresses.
    pub obstacle: Option<String>,
}

/// Whether a Gateway already has the address of the ingress, or requests it. Such a Gateway needs no Service.
pub fn keeps_shared_address(
    view: &View,
    key: &ObjectKey,
    gateway: &Object<Gateway>,
    shared: &[String],
) -> bool {
    if service(view, key).is_some() {
        return false;
    }

    let requested = &gateway.spec.addresses;
    let current = gateway.spec.current_addresses();
    // While no node is serving, an address assigned by an earlier release cannot be recognised.
    let has_shared =
        !current.is_empty() && (shared.is_empty() || current.iter().any(|address| shared.contains(address)));
    let requests_shared = !requested.is_empty() && requested.iter().all(|address| shared.contains(address));
    has_shared || requests_shared
}

/// The Services of all Gateways that have their own address, and the endpoints of those that exist.
pub fn objects(
    view: &View,
    shared: &[String],
    nodes: &[ServingNode],
    pods: &Index<EndpointSlice>,
) -> Objects {
    objects_avoiding(HashSet::new(), view, shared, nodes, pods, false)
}

/// Like [`objects`], but no Gateway gets one of the nodes' ports that are already `used`.
/// `has_challenges` is whether an HTTP-01 challenge is pending.
pub(crate) fn objects_avoiding(
    mut used: HashSet<u16>,
    view: &View,
    shared: &[String],
    nodes: &[ServingNode],
    pods: &Index<EndpointSlice>,
    has_challenges: bool,
) -> Objects {
    let mut objects = Objects::new();
    let attached = attach_forwarded(view);

    let mut gateways: Vec<_> = view.gateway.own_gateways().collect();
    gateways.sort_by_key(|(key, gateway)| (gateway.created, *key));
    gateways.retain(|(key, gateway)| !keeps_shared_address(view, key, gateway, shared));

    let assigned: HashSet<u16> = gateways
        .iter()
        .flat_map(|(key, _)| target_ports(view, &attached, key))
        .collect();

    for (key, gateway) in gateways {
        let mut ports: Vec<i64> = served_ports(&attached, key).collect();
        if has_challenges && challenge_port::is_needed_in_service(view, &attached, key, &gateway.spec) {
            ports.push(CHALLENGE_PORT.into());
        }

        let mut targets = BTreeMap::new();
        for port in ports {
            // Two controllers may have assigned the same port at once: the older Gateway keeps it.
            let target = target_port(view, key, port)
                .filter(|port| !used.contains(port))
                .or_else(|| {
                    PORTS
                        .clone()
                        .find(|port| !used.contains(port) && !assigned.contains(port))
                });
            if let Some(target) = target {
                used.insert(target);
                targets.insert(port, target);
            }
        }

        let forwards = forwards::for_gateway(view, &attached, key);
        if targets.is_empty() && forwards.is_empty() {
            continue;
        }

        let name = service_key(key);
        let weights = weight_annotations(view, &targets, &forwards, pods);
        let service_object = build_service(key, gateway, &targets, &forwards, weights);
        objects.insert((Kind::Service, name.clone()), service_object);

        if service(view, key).is_some() {
            let owner = SliceOwner {
                service: name,
                label: LABEL_GATEWAY,
                name: &key.name,
                references: owner_references(key, gateway),
            };
            objects.extend(forwards::slices(
                view,
                &owner.service,
                &owner.references,
                &forwards,
                pods,
            ));
            objects.extend(node_slices(&owner, &targets, nodes));
        }
    }

    objects
}

/// The ports on the nodes that the listeners of Gateways have.
pub(crate) fn assigned_ports(view: &View) -> HashSet<u16> {
    let attached = listeners(view);
    let mut assigned = HashSet::new();
    for (key, _) in view.gateway.own_gateways() {
        assigned.extend(target_ports(view, &attached, key));
    }
    assigned
}

/// The ports of a Gateway at which svcnet accepts the connections.
fn served_ports<'a>(attached: &'a Attachments<'a>, gateway: &'a ObjectKey) -> impl Iterator<Item = i64> {
    ports::ports(attached, gateway)
        .filter(|gateway_listener| gateway_listener.listener.is_proxied())
        .map(|gateway_listener| gateway_listener.listener.port)
}

/// The ports on the nodes that the Gateway's Service has for its listeners and for challenges.
fn target_ports<'a>(
    view: &'a View,
    attached: &'a Attachments<'a>,
    gateway: &'a ObjectKey,
) -> impl Iterator<Item = u16> {
    served_ports(attached, gateway)
        .chain([i64::from(CHALLENGE_PORT)])
        .filter_map(move |port| target_port(view, gateway, port))
}

/// The port on the nodes that the Gateway's Service has for a listener's port.
fn target_port(view: &View, gateway: &ObjectKey, port: i64) -> Option<u16> {
    service(view, gateway)?.target(port)
}

/// The annotations with the weights of each port, if a TCPRoute or UDPRoute has several backends.
fn weight_annotations(
    view: &View,
    targets: &BTreeMap<i64, u16>,
    forwards: &[Forward],
    pods: &Index<EndpointSlice>,
) -> Vec<(String, String)> {
    let Some(weights) = forwards::weights(view, forwards, pods) else {
        return Vec::new();
    };

    // Proxies of earlier releases know only this annotation.
    let mut annotations = vec![(ANNOTATION_WEIGHTS.to_string(), weights)];

    let served = targets.keys().map(|port| port_name(*port));
    for name in served.chain(forwards.iter().map(Forward::port_name)) {
        let weights = forwards::port_weights(view, forwards, pods, &name);
        annotations.push((format!("{ANNOTATION_PORT_WEIGHTS_PREFIX}{name}"), weights));
    }
    annotations
}

fn owner_references(key: &ObjectKey, gateway: &Object<Gateway>) -> Value {
    json!([{
        "apiVersion": format!("{GROUP}/v1"),
        "kind": "Gateway",
        "name": key.name,
        "uid": gateway.spec.uid,
        "controller": true,
    }])
}

fn build_service(
    key: &ObjectKey,
    gateway: &Object<Gateway>,
    targets: &BTreeMap<i64, u16>,
    forwards: &[Forward],
    weights: Vec<(String, String)>,
) -> Value {
    let spec = &gateway.spec;
    let mut labels = spec.labels.clone();
    labels.insert(LABEL_GATEWAY.to_string(), label_value(&key.name));

    let mut annotations = spec.annotations.clone();
    if !spec.addresses.is_empty() {
        annotations.insert(ANNOTATION_ADDRESSES.to_string(), spec.addresses.join(","));
    }
    for (name, value) in weights {
        annotations.insert(name, value);
    }

    let mut ports = service_ports(targets);
    ports.extend(forwards::service_ports(forwards));

    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": service_name(&key.name),
            "namespace": key.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": owner_references(key, gateway),
        },
        "spec": {
            "type": "LoadBalancer",
            // Preserves the client's address.
            "externalTrafficPolicy": "Local",
            "ipFamilyPolicy": "PreferDualStack",
            "ports": ports,
        },
    })
}

/// The ports of a Service. `targets` has the port on the nodes for each of them.
pub(crate) fn service_ports(targets: &BTreeMap<i64, u16>) -> Vec<Value> {
    let mut ports = Vec::new();
    for (port, target) in targets {
        ports.push(json!({
            "name": port_name(*port),
            "port": port,
            "targetPort": target,
            "protocol": "TCP",
        }));
    }
    ports
}

fn port_name(port: i64) -> String {
    format!("port-{port}")
}

fn slice_name(service: &str, port: i64, family: Family) -> String {
    let suffix = if family == Family::V6 { "-ipv6" } else { "" };
    format!("{service}-{port}{suffix}")
}

/// The EndpointSlices with the nodes that listen on each target port.
pub(crate) fn node_slices(
    owner: &SliceOwner<'_>,
    targets: &BTreeMap<i64, u16>,
    nodes: &[ServingNode],
) -> Objects {
    let service = &owner.service;
    let mut slices = Objects::new();
    for family in [Family::V4, Family::V6] {
        for (port, target) in targets {
            let key = ObjectKey::new(&service.namespace, slice_name(&service.name, *port, family));
            let slice = build_slice(owner, family, *port, *target, nodes);
            slices.insert((Kind::EndpointSlice, key), slice);
        }
    }
    slices
}

fn build_slice(
    owner: &SliceOwner<'_>,
    family: Family,
    port: i64,
    target: u16,
    nodes: &[ServingNode],
) -> Value {
    let service = &owner.service;
    let serving = nodes.iter().filter(|node| node.ports.contains(&target));
    let endpoints = serving.filter_map(|node| {
        let address = node
            .addresses
            .iter()
            .find(|address| Family::of(**address) == family)?;
        Some(json!({
            "addresses": [address],
            "nodeName": node.name,
            "conditions": {"ready": true},
        }))
    });

    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": slice_name(&service.name, port, family),
            "namespace": service.namespace,
            "labels": {
                LABEL_SERVICE_NAME: service.name,
                LABEL_MANAGED_BY: MANAGER,
                (owner.label): label_value(owner.name),
            },
            "ownerReferences": owner.references,
        },
        "addressType": if family == Family::V6 { "IPv6" } else { "IPv4" },
        "ports": [{"name": port_name(port), "port": target, "protocol": "TCP"}],
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

/// Services of Gateways that no longer need one.
pub fn obsolete(view: &View, objects: &Objects) -> Vec<ObjectKey> {
    view.services
        .iter()
        .filter(|(_, service)| service.gateway.is_some())
        .filter(|(key, _)| !objects.contains_key(&(Kind::Service, (*key).clone())))
        .map(|(key, _)| key.clone())
        .collect()
}
