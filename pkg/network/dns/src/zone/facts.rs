//! Services, EndpointSlices and Pods, reduced to what the zone needs: a cluster may have 100,000 of them.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::read::{endpoint_slice, service};
use svcnet_model::types::{Pod, Protocol};
use svcnet_model::wellknown::ANNOTATION_ALIASES;

use crate::name::{Name, push_label};

/// The labels of a Service (`name.namespace`) or of a namespace, in wire format without the root label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<[u8]>);

impl Key {
    /// Returns `None` for invalid DNS labels, which the API rejects.
    pub fn service(namespace: &str, name: &str) -> Option<Self> {
        Self::of([name, namespace])
    }

    pub fn namespace(namespace: &str) -> Option<Self> {
        Self::of([namespace])
    }

    fn of<const N: usize>(labels: [&str; N]) -> Option<Self> {
        let mut wire = Vec::with_capacity(labels.iter().map(|l| l.len() + 1).sum());
        for label in labels {
            push_label(&mut wire, label.as_bytes()).ok()?;
        }
        Some(Self(wire.into()))
    }

    pub fn wire(&self) -> &[u8] {
        &self.0
    }

    /// The namespace of a Service's key.
    pub(crate) fn parent(&self) -> Self {
        let first = usize::from(self.0.first().copied().unwrap_or_default()) + 1;
        Self(self.0.get(first..).unwrap_or_default().into())
    }
}

/// Parses the protocol label of an SRV name, such as `_tcp`.
pub(crate) fn protocol_of_label(label: &[u8]) -> Option<Protocol> {
    match label {
        b"_tcp" => Some(Protocol::Tcp),
        b"_udp" => Some(Protocol::Udp),
        b"_sctp" => Some(Protocol::Sctp),
        _ => None,
    }
}

/// A port of a Service or of an EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The name in lower case, or empty if the port has none.
    pub name: Box<str>,
    pub protocol: Protocol,
    pub number: u16,
}

impl Port {
    fn new(name: &str, protocol: Protocol, number: u16) -> Self {
        Self {
            name: name.to_ascii_lowercase().into(),
            protocol,
            number,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    ClusterIp(Box<[IpAddr]>),
    Headless,
    ExternalName(Name),
    /// The `externalName` is not a domain name.
    Unusable,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceFacts {
    pub kind: Kind,
    pub ports: Box<[Port]>,
    pub publish_not_ready: bool,
}

impl ServiceFacts {
    pub fn read(service: &Service) -> Self {
        let kind = if let Some(target) = service::external_name(service) {
            target.parse().map_or(Kind::Unusable, Kind::ExternalName)
        } else if service::is_headless(service) {
            Kind::Headless
        } else {
            Kind::ClusterIp(service::cluster_ips(service).collect())
        };

        Self {
            kind,
            ports: service::ports(service)
                .map(|port| Port::new(port.name, port.protocol, port.number))
                .collect(),
            publish_not_ready: service::publishes_not_ready(service),
        }
    }
}

/// An endpoint with one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    /// The hostname in lower case.
    pub hostname: Option<Box<str>>,
    /// Whether the endpoint is ready. An unknown state counts as ready.
    pub ready: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceFacts {
    pub endpoints: Box<[Endpoint]>,
    pub ports: Box<[Port]>,
}

impl SliceFacts {
    /// Reads a slice and the key of its Service. Returns `None` for a slice without a Service, or with domain
    /// names instead of addresses.
    pub fn read(slice: &EndpointSlice) -> Option<(Key, Self)> {
        let namespace = slice.metadata.namespace.as_deref()?;
        let service_name = endpoint_slice::service(slice)?;
        let key = Key::service(namespace, service_name)?;
        // A slice of domain names has no address family.
        endpoint_slice::family(slice)?;

        let endpoints = endpoint_slice::endpoints(slice).flat_map(|endpoint| {
            let hostname = endpoint
                .hostname
                .filter(|name| name.len() <= 63)
                .map(|name| Box::from(name.to_ascii_lowercase()));
            endpoint.addresses().map(move |address| Endpoint {
                address,
                hostname: hostname.clone(),
                ready: endpoint.ready,
            })
        });

        let facts = Self {
            endpoints: endpoints.collect(),
            ports: endpoint_slice::ports(slice)
                .map(|(name, protocol, number)| Port::new(name, protocol, number))
                .collect(),
        };
        Some((key, facts))
    }
}

/// The aliases of a Pod in its namespace (CNI's capability `aliases`). Invalid labels are skipped.
pub(super) fn pod_aliases(pod: &Pod) -> Box<[Key]> {
    let annotations = pod.metadata.annotations.as_ref();
    let Some(list) = annotations.and_then(|annotations| annotations.get(ANNOTATION_ALIASES)) else {
        return [].into();
    };
    let Some(namespace) = pod.metadata.namespace.as_deref() else {
        return [].into();
    };

    let mut keys: Vec<Key> = list
        .split(',')
        .map(|name| name.trim().to_ascii_lowercase())
        .filter(|name| !name.is_empty() && !name.contains('.'))
        .filter_map(|name| Key::service(namespace, &name))
        .collect();
    keys.sort_unstable();
    keys.dedup();
    keys.into()
}
