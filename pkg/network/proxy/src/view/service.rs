//! The fields of a Service that the proxy uses.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1 as core;
use svcnet_model::forwarded_port;
use svcnet_model::read::service;
use svcnet_model::types::legacy;
use svcnet_model::wellknown::{
    ANNOTATION_PORT_WEIGHTS_PREFIX, ANNOTATION_SCHEDULER, ANNOTATION_WEIGHTS, LABEL_SERVICE_PROXY_NAME,
};

use crate::model::Protocol;
use crate::scheduler::Scheduler;
use crate::weights::Weights;

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// Empty if the Service has only one port.
    pub name: Box<str>,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: Option<u16>,
    /// Whether the ingress added the port for a TCP or UDP route. If so, `externalTrafficPolicy` does not
    /// apply.
    pub is_forwarded: bool,
}

/// The fields of a Service that a proxy needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub cluster_ips: Box<[IpAddr]>,
    /// Addresses that other hosts route to a node.
    pub external_ips: Box<[IpAddr]>,
    pub load_balancer_ips: Box<[IpAddr]>,
    pub ports: Box<[ServicePort]>,
    /// `internalTrafficPolicy: Local`
    pub internal_local: bool,
    /// `externalTrafficPolicy: Local`
    pub external_local: bool,
    pub scheduler: Option<Scheduler>,
    pub weights: Option<Box<Weights>>,
    /// Timeout of `sessionAffinity: ClientIP`.
    pub affinity_seconds: Option<u32>,
    /// `healthCheckNodePort`
    pub health_port: Option<u16>,
    /// `loadBalancerSourceRanges`
    pub source_ranges: Option<Box<[IpNet]>>,
    /// Invalid settings, which are ignored.
    pub warnings: Box<[Box<str>]>,
}

/// Why the proxy ignores a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skipped {
    /// `clusterIP: None`: DNS returns the addresses of the pods.
    Headless,
    /// `type: ExternalName`: DNS returns a name.
    ExternalName,
    /// The label `service.kubernetes.io/service-proxy-name` assigns it to another proxy.
    OtherProxy,
    NoClusterIp,
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Headless => "it is headless: DNS returns the addresses of its pods",
            Self::ExternalName => "it is an ExternalName: DNS returns the name",
            Self::OtherProxy => {
                "its label service.kubernetes.io/service-proxy-name assigns it to another proxy"
            }
            Self::NoClusterIp => "it has no cluster IP yet",
        })
    }
}

impl Service {
    pub fn new(service: &core::Service) -> Result<Self, Skipped> {
        let labels = service.metadata.labels.as_ref();
        if labels.is_some_and(|labels| labels.contains_key(LABEL_SERVICE_PROXY_NAME)) {
            return Err(Skipped::OtherProxy);
        }
        if service::external_name(service).is_some() {
            return Err(Skipped::ExternalName);
        }
        if service::is_headless(service) {
            return Err(Skipped::Headless);
        }

        let cluster_ips: Box<[IpAddr]> = service::cluster_ips(service).collect();
        if cluster_ips.is_empty() {
            return Err(Skipped::NoClusterIp);
        }

        let mut warnings = Vec::new();
        Ok(Self {
            cluster_ips,
            external_ips: service::external_ips(service).collect(),
            load_balancer_ips: service::proxied_load_balancer_ips(service).collect(),
            ports: service::ports(service).map(ServicePort::from).collect(),
            internal_local: service::is_internal_local(service),
            external_local: service::is_external_local(service),
            scheduler: annotation(service, ANNOTATION_SCHEDULER, str::parse, &mut warnings),
            weights: weights(service, &mut warnings).map(Box::new),
            affinity_seconds: service::affinity_seconds(service),
            health_port: service::health_check_node_port(service),
            source_ranges: source_ranges(service, &mut warnings),
            warnings: warnings.into(),
        })
    }
}

/// Parses an annotation. An invalid one is ignored with a warning.
fn annotation<T, E: std::fmt::Display>(
    service: &core::Service,
    name: &str,
    parse: impl FnOnce(&str) -> Result<T, E>,
    warnings: &mut Vec<Box<str>>,
) -> Option<T> {
    let text = service.metadata.annotations.as_ref()?.get(name)?;
    match parse(text.trim()) {
        Ok(value) => Some(value),
        Err(error) => {
            warnings.push(format!("annotation {name}: {error}").into());
            None
        }
    }
}

/// The weights of the Service, including per-port overrides.
fn weights(service: &core::Service, warnings: &mut Vec<Box<str>>) -> Option<Weights> {
    let annotations = service.metadata.annotations.as_ref()?;

    let mut weights = annotation(service, ANNOTATION_WEIGHTS, Weights::parse, warnings);
    for name in annotations.keys() {
        let Some(port) = name.strip_prefix(ANNOTATION_PORT_WEIGHTS_PREFIX) else {
            continue;
        };
        if !service::ports(service).any(|known| known.name == port) {
            warnings.push(format!("annotation {name}: the Service has no port named {port}").into());
        } else if let Some(of_port) = annotation(service, name, Weights::parse, warnings) {
            weights.get_or_insert_default().set_port(port, of_port);
        }
    }

    weights
}

/// Parses the source ranges. An invalid range allows no client.
fn source_ranges(service: &core::Service, warnings: &mut Vec<Box<str>>) -> Option<Box<[IpNet]>> {
    let ranges = service::source_ranges(service)?;

    let mut networks = Vec::new();
    for text in ranges {
        match legacy::network(text.trim()) {
            Some(network) => networks.push(network),
            None => warnings.push(format!("source range {text:?} is not a CIDR such as 192.0.2.0/24").into()),
        }
    }
    Some(networks.into())
}

impl From<service::ServicePort<'_>> for ServicePort {
    fn from(port: service::ServicePort<'_>) -> Self {
        Self {
            name: port.name.into(),
            protocol: port.protocol,
            port: port.number,
            node_port: port.node_port,
            is_forwarded: port.app_protocol == Some(forwarded_port::APP_PROTOCOL),
        }
    }
}
