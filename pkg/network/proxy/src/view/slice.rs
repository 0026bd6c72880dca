//! The fields of EndpointSlices and of this node's Node that a proxy needs.

use std::collections::HashSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::read::{endpoint_slice, node};
use svcnet_runtime::ops::shrink::Shrink as _;

use super::Name;
use crate::model::Protocol;

/// Label of the slices of headless Services (`v1.IsHeadlessService`).
const LABEL_HEADLESS: &str = "service.kubernetes.io/headless";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceEndpoint {
    pub ip: IpAddr,
    /// Whether the endpoint is on this node.
    pub local: bool,
    /// Whether the endpoint accepts new connections.
    pub ready: bool,
    /// Whether the endpoint is terminating but still serves (KEP-1669).
    pub serving_terminating: bool,
    /// The endpoint's node hints.
    pub for_nodes: NodeHint,
    /// The endpoint's zone hints.
    pub for_zones: Box<[Name]>,
    pub zone: Option<Name>,
    pub node: Option<Name>,
    pub pod: Option<Box<str>>,
}

/// `hints.forNodes` of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NodeHint {
    None,
    /// The hints include this node.
    Here,
    Elsewhere,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The node's zone (`topology.kubernetes.io/zone`).
    pub zone: Option<Box<str>>,
    /// The internal addresses, one for each family (`InternalIP`).
    pub addresses: Box<[IpAddr]>,
    pub pod_cidrs: Vec<ipnet::IpNet>,
    /// The ports that this node's ingress forwards to Services, by Service.
    pub forwarded: Box<[(Name, Protocol, u16)]>,
}

impl NodeFacts {
    pub fn new(node: &core::Node) -> Self {
        Self {
            zone: node::zone(node).map(Into::into),
            addresses: node::internal_ips(node).collect(),
            pod_cidrs: node::pod_cidrs(node).iter().map(|cidr| cidr.net()).collect(),
            forwarded: ForwardedPort::of(node)
                .map(|port| (port.service.to_string().into(), port.protocol, port.port))
                .collect(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slice {
    pub service: Name,
    /// Name, protocol and number of each port.
    pub ports: Box<[(Name, Protocol, u16)]>,
    /// The usable endpoints.
    pub endpoints: Box<[SliceEndpoint]>,
}

impl Slice {
    /// Returns `None` for slices without a Service, of a headless Service, or with FQDNs instead of
    /// addresses.
    pub fn new(slice: &discovery::EndpointSlice, node_name: &str, names: &mut Names) -> Option<Self> {
        let labels = slice.metadata.labels.as_ref()?;
        if labels.contains_key(LABEL_HEADLESS) {
            return None;
        }

        let service = endpoint_slice::service(slice)?;
        // A slice of FQDNs has no address family.
        endpoint_slice::family(slice)?;

        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        Some(Self {
            service: format!("{namespace}/{service}").into(),
            ports: endpoint_slice::ports(slice)
                .map(|(name, protocol, number)| (names.intern(name), protocol, number))
                .collect(),
            endpoints: endpoint_slice::endpoints(slice)
                .filter_map(|endpoint| slice_endpoint(&endpoint, node_name, names))
                .collect(),
        })
    }
}

fn slice_endpoint(
    endpoint: &endpoint_slice::Endpoint<'_>,
    node_name: &str,
    names: &mut Names,
) -> Option<SliceEndpoint> {
    if !endpoint.is_usable() {
        return None;
    }

    Some(SliceEndpoint {
        ip: endpoint.address()?,
        local: endpoint.node == Some(node_name),
        ready: endpoint.ready,
        serving_terminating: endpoint.is_serving_terminating(),
        for_nodes: if endpoint.for_nodes().any(|node| node == node_name) {
            NodeHint::Here
        } else if endpoint.for_nodes().next().is_some() {
            NodeHint::Elsewhere
        } else {
            NodeHint::None
        },
        for_zones: endpoint.for_zones().map(|zone| names.intern(zone)).collect(),
        zone: endpoint.zone.map(|zone| names.intern(zone)),
        node: endpoint.node.map(|node| names.intern(node)),
        pod: endpoint.pod.map(Into::into),
    })
}

/// Interned names, which many endpoints share.
#[derive(Debug, Default)]
pub struct Names {
    known: HashSet<Name>,
    /// The number of ports and endpoints that were dropped since the last search for unused names.
    released: usize,
}

impl Names {
    fn intern(&mut self, name: &str) -> Name {
        if let Some(known) = self.known.get(name) {
            return known.clone();
        }
        let name: Name = name.into();
        self.known.insert(name.clone());
        name
    }

    /// Drops names that no endpoint has any more.
    pub(super) fn remove_unused(&mut self) {
        self.known.retain(|name| Name::strong_count(name) > 1);
        self.known.shrink_if_sparse();
        self.released = 0;
    }

    /// Notes that a slice is being dropped.
    pub(super) fn release(&mut self, slice: &Slice) {
        self.released += slice.ports.len() + slice.endpoints.len();
    }

    /// Like [`remove_unused`](Self::remove_unused), but so rarely that the cost is proportional to the
    /// changes.
    pub(super) fn remove_unused_if_due(&mut self) {
        if self.released > self.known.len() / 16 {
            self.remove_unused();
        }
    }
}
