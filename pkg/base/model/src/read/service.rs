//! Fields of Services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::types::{Family, Protocol, legacy};
use crate::wellknown::CONDITION_NODE_ADDRESSES;

/// Default timeout of ClientIP affinity (`DefaultClientIPServiceAffinitySeconds`).
const AFFINITY_SECONDS_DEFAULT: u32 = 10_800;

/// `v1.AnnotationLoadBalancerSourceRangesKey`, meant for the cloud load balancers that svcnet replaces.
/// kube-proxy ignores it, but svcnet must not expose a Service that its author has restricted.
pub const ANNOTATION_SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServicePort<'a> {
    /// Empty if the Service has only one port.
    pub name: &'a str,
    pub protocol: Protocol,
    pub number: u16,
    pub node_port: Option<u16>,
    pub target: TargetPort<'a>,
    pub app_protocol: Option<&'a str>,
}

/// The port of the pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetPort<'a> {
    Number(u16),
    /// The name of a container port.
    Name(&'a str),
}

fn is_of_type(service: &Service, type_: &str) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some(type_)
}

pub fn is_load_balancer(service: &Service) -> bool {
    is_of_type(service, "LoadBalancer")
}

/// The CNAME target of a Service of type ExternalName.
pub fn external_name(service: &Service) -> Option<&str> {
    if !is_of_type(service, "ExternalName") {
        return None;
    }

    let spec = service.spec.as_ref()?;
    Some(spec.external_name.as_deref().unwrap_or_default())
}

/// The texts of `clusterIPs`, or of the older `clusterIP`.
fn cluster_ip_texts(service: &Service) -> &[String] {
    let Some(spec) = &service.spec else {
        return &[];
    };
    // An ExternalName Service may still contain its previous address.
    if external_name(service).is_some() {
        return &[];
    }

    match spec.cluster_ips.as_deref() {
        None | Some([]) => spec.cluster_ip.as_slice(),
        Some(all) => all,
    }
}

/// Whether the Service is headless, so that DNS returns the addresses of its pods.
pub fn is_headless(service: &Service) -> bool {
    cluster_ip_texts(service).iter().any(|text| text == "None")
}

/// One address, or with dual stack one of each family. The first is the primary one.
pub fn cluster_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    parse_addresses(cluster_ip_texts(service))
}

/// `externalIPs`: addresses that other hosts route to a node.
pub fn external_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let texts = service
        .spec
        .as_ref()
        .and_then(|spec| spec.external_ips.as_deref())
        .unwrap_or_default();
    parse_addresses(texts)
}

fn parse_addresses(texts: &[String]) -> impl Iterator<Item = IpAddr> {
    texts.iter().filter_map(|text| legacy::address(text))
}

/// The entries of `status.loadBalancer`. A Service that had another type before may still have some.
pub fn load_balancer_ingress(service: &Service) -> &[LoadBalancerIngress] {
    service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref())
        .and_then(|status| status.ingress.as_deref())
        .unwrap_or_default()
}

/// The addresses that nodes announce for a Service. The nodes' own addresses are not among them.
pub fn load_balancer_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let ingress = if condition(service, CONDITION_NODE_ADDRESSES).is_some() {
        &[]
    } else {
        current_ingress(service)
    };
    ingress.iter().filter_map(ingress_ip)
}

pub fn condition<'a>(service: &'a Service, type_: &str) -> Option<&'a Condition> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// The announced addresses that proxies handle. With `ipMode: Proxy` an external load balancer terminates
/// connections, so they must not bypass it.
pub fn proxied_load_balancer_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    current_ingress(service)
        .iter()
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(ingress_ip)
}

/// Like [`load_balancer_ingress`], but empty unless the Service is still a LoadBalancer.
fn current_ingress(service: &Service) -> &[LoadBalancerIngress] {
    if is_load_balancer(service) {
        load_balancer_ingress(service)
    } else {
        &[]
    }
}

fn ingress_ip(ingress: &LoadBalancerIngress) -> Option<IpAddr> {
    ingress.ip.as_deref().and_then(legacy::address)
}

/// `loadBalancerClass`: the implementation that assigns the addresses. `None` for the default one.
pub fn load_balancer_class(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

/// The legacy field for requesting an address. MetalLB's annotation supersedes it.
pub fn requested_load_balancer_ip(service: &Service) -> Option<&str> {
    service
        .spec
        .as_ref()?
        .load_balancer_ip
        .as_deref()
        .filter(|ip| !ip.is_empty())
}

/// The client networks that may use the LoadBalancer addresses, from the field or else from the annotation.
/// `None` allows all clients.
pub fn source_ranges(service: &Service) -> Option<Vec<&str>> {
    let field = service.spec.as_ref()?.load_balancer_source_ranges.as_deref();
    if let Some(field) = field.filter(|field| !field.is_empty()) {
        return Some(field.iter().map(String::as_str).collect());
    }

    let annotation = service
        .metadata
        .annotations
        .as_ref()?
        .get(ANNOTATION_SOURCE_RANGES)?;
    if annotation.trim().is_empty() {
        return None;
    }
    Some(annotation.split(',').collect())
}

/// The families of a Service, the primary one first.
pub fn families(service: &Service) -> Vec<Family> {
    let mut families: Vec<Family> = service
        .spec
        .iter()
        .flat_map(|spec| spec.ip_families.iter().flatten())
        .filter_map(|family| Family::parse(family))
        .collect();

    if families.is_empty() {
        families.push(cluster_ips(service).next().map_or(Family::V4, Family::of));
    }
    families
}

/// Whether a Service falls back to one family if the cluster cannot provide both.
pub fn prefers_dual_stack(service: &Service) -> bool {
    let policy = service
        .spec
        .as_ref()
        .and_then(|spec| spec.ip_family_policy.as_deref());
    policy == Some("PreferDualStack")
}

pub fn ports(service: &Service) -> impl Iterator<Item = ServicePort<'_>> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| {
        let number = u16::try_from(port.port).ok()?;
        let protocol = Protocol::parse(port.protocol.as_deref())?;

        Some(ServicePort {
            name: port.name.as_deref().unwrap_or_default(),
            protocol,
            number,
            node_port: port.node_port.and_then(nonzero_port),
            target: match &port.target_port {
                Some(IntOrString::String(name)) => TargetPort::Name(name),
                Some(IntOrString::Int(target)) => TargetPort::Number(nonzero_port(*target).unwrap_or(number)),
                None => TargetPort::Number(number),
            },
            app_protocol: port.app_protocol.as_deref(),
        })
    })
}

fn nonzero_port(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}

/// The Service's pod selector. `None` if users manage its endpoints, or if it has none.
pub fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    if external_name(service).is_some() {
        return None;
    }

    let spec = service.spec.as_ref()?;
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// Whether pods are endpoints before they are ready.
pub fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        == Some(true)
}

/// Whether clients in the cluster only reach endpoints on their own node.
pub fn is_internal_local(service: &Service) -> bool {
    is_local(service, |spec| &spec.internal_traffic_policy)
}

/// Whether external clients reach only endpoints on the node that they connect to, which preserves their
/// source address.
pub fn is_external_local(service: &Service) -> bool {
    is_local(service, |spec| &spec.external_traffic_policy)
}

fn is_local(service: &Service, policy: fn(&ServiceSpec) -> &Option<String>) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| policy(spec).as_deref());
    policy == Some("Local")
}

/// `trafficDistribution`: which endpoints clients prefer.
pub fn traffic_distribution(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.traffic_distribution.as_deref()
}

/// The port on which load balancers check whether a node has endpoints. Only a LoadBalancer with policy
/// `Local` has one.
pub fn health_check_node_port(service: &Service) -> Option<u16> {
    if !is_load_balancer(service) || !is_external_local(service) {
        return None;
    }

    let port = service.spec.as_ref()?.health_check_node_port?;
    nonzero_port(port)
}

/// The timeout of `sessionAffinity: ClientIP`, counted from a client's last connection.
pub fn affinity_seconds(service: &Service) -> Option<u32> {
    let spec = service.spec.as_ref()?;
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }

    let seconds = spec
        .session_affinity_config
        .as_ref()
        .and_then(|config| config.client_ip.as_ref()?.timeout_seconds)
        .and_then(|seconds| u32::try_from(seconds).ok())
        .filter(|seconds| *seconds > 0)
        .unwrap_or(AFFINITY_SECONDS_DEFAULT);
    Some(seconds)
}
