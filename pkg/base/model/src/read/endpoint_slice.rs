//! Fields of EndpointSlices, and what makes an endpoint ready.

use std::collections::HashMap;
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::{self as discovery, EndpointSlice};

use crate::types::{Family, Protocol, legacy};
use crate::wellknown::LABEL_SERVICE_NAME;

/// An endpoint of a Service: a pod, or a user-specified address.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint<'a> {
    object: &'a discovery::Endpoint,
    /// Whether the endpoint accepts new connections. With `publishNotReadyAddresses`, it may be ready without
    /// serving.
    pub ready: bool,
    /// Whether its pod is ready, even if it is terminating.
    pub serving: bool,
    pub terminating: bool,
    pub node: Option<&'a str>,
    pub zone: Option<&'a str>,
    pub hostname: Option<&'a str>,
    pub pod: Option<&'a str>,
}

impl<'a> Endpoint<'a> {
    fn new(object: &'a discovery::Endpoint) -> Self {
        let conditions = object.conditions.as_ref();
        let ready = conditions.and_then(|c| c.ready).unwrap_or(true);
        let pod = object
            .target_ref
            .as_ref()
            .filter(|target| target.kind.as_deref() == Some("Pod"));

        Self {
            object,
            ready,
            serving: conditions.and_then(|c| c.serving).unwrap_or(ready),
            terminating: conditions.and_then(|c| c.terminating).unwrap_or(false),
            node: object.node_name.as_deref(),
            zone: object.zone.as_deref(),
            hostname: object.hostname.as_deref().filter(|name| !name.is_empty()),
            pod: pod.and_then(|pod| pod.name.as_deref()),
        }
    }

    /// The address to connect to. Additional addresses belong to the same pod.
    pub fn address(&self) -> Option<IpAddr> {
        self.addresses().next()
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<'a> {
        self.object
            .addresses
            .iter()
            .filter_map(|text| legacy::address(text))
    }

    /// Whether it accepts connections while no endpoint of its Service is ready (KEP-1669).
    pub fn is_serving_terminating(&self) -> bool {
        self.serving && self.terminating
    }

    /// Whether it can receive any connections. A Service's addresses are announced only if it has such an
    /// endpoint.
    pub fn is_usable(&self) -> bool {
        self.ready || self.is_serving_terminating()
    }

    /// The nodes whose clients should use this endpoint. Empty means all nodes.
    pub fn for_nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.object
            .hints
            .iter()
            .flat_map(|hints| hints.for_nodes.iter().flatten())
            .map(|node| node.name.as_str())
    }

    /// The zones whose clients should use this endpoint. Empty means all zones.
    pub fn for_zones(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.object
            .hints
            .iter()
            .flat_map(|hints| hints.for_zones.iter().flatten())
            .map(|zone| zone.name.as_str())
    }
}

/// The name of the Service that a slice belongs to.
pub fn service(slice: &EndpointSlice) -> Option<&str> {
    let labels = slice.metadata.labels.as_ref()?;
    labels.get(LABEL_SERVICE_NAME).map(String::as_str)
}

/// `None` for a slice with domain names instead of addresses.
pub fn family(slice: &EndpointSlice) -> Option<Family> {
    Family::parse(&slice.address_type)
}

pub fn endpoints(slice: &EndpointSlice) -> impl Iterator<Item = Endpoint<'_>> {
    slice.endpoints.iter().flatten().map(Endpoint::new)
}

/// The pod and the node behind an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Target<'a> {
    pub pod: Option<&'a str>,
    pub node: Option<&'a str>,
}

/// Maps each address to its pod and node. A user-written slice may specify neither.
pub fn targets<'a>(slices: impl IntoIterator<Item = &'a EndpointSlice>) -> HashMap<IpAddr, Target<'a>> {
    let mut targets: HashMap<IpAddr, Target<'a>> = HashMap::new();
    for endpoint in slices.into_iter().flat_map(endpoints) {
        for ip in endpoint.addresses() {
            let known = targets.entry(ip).or_default();
            known.pod = known.pod.or(endpoint.pod);
            known.node = known.node.or(endpoint.node);
        }
    }

    targets
}

/// Name, protocol and number of each port. The name is that of the Service's port.
pub fn ports(slice: &EndpointSlice) -> impl Iterator<Item = (&str, Protocol, u16)> {
    slice.ports.iter().flatten().filter_map(|port| {
        let number = port.port?;
        let number = u16::try_from(number).ok()?;
        let protocol = Protocol::parse(port.protocol.as_deref())?;
        Some((port.name.as_deref().unwrap_or_default(), protocol, number))
    })
}
