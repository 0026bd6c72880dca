//! Fields of Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeSystemInfo, Taint};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::condition::ConditionStatus;
use crate::types::{PodCidr, legacy};
use crate::wellknown::{LABEL_ZONE, is_kubelet};

/// The default kubelet port, if the Node does not specify one.
const KUBELET_PORT: u16 = 10250;

/// The addresses at which other nodes reach a node, the primary one first.
pub fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    addresses_of_type(node, |type_| type_ == "InternalIP")
}

/// All addresses of a node, internal ones first.
pub fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    internal_ips(node).chain(addresses_of_type(node, |type_| type_ != "InternalIP"))
}

fn addresses_of_type(node: &Node, matches: impl Fn(&str) -> bool) -> impl Iterator<Item = IpAddr> {
    node.status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(move |address| matches(&address.type_))
        .filter_map(|address| legacy::address(&address.address))
}

/// The pod networks of a node, each once. Kubernetes ignores host bits.
pub fn pod_cidrs(node: &Node) -> Vec<PodCidr> {
    let networks = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr))
        .filter_map(|text| legacy::network(text));

    let mut cidrs = Vec::new();
    let mut seen = BTreeSet::new();
    for net in networks {
        let Ok(cidr) = PodCidr::try_from(net.trunc()) else {
            continue;
        };
        let is_new = seen.insert(net.trunc());
        if is_new {
            cidrs.push(cidr);
        }
    }

    cidrs
}

pub fn condition<'a>(node: &'a Node, type_: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// The condition `Ready`: `True`, `False`, or `Unknown` once neither kubelet nor agent renews the node's
/// Lease.
pub fn ready(node: &Node) -> Option<&NodeCondition> {
    condition(node, "Ready")
}

/// The status of the condition [`ready`].
pub fn readiness(node: &Node) -> Option<ConditionStatus> {
    ConditionStatus::from_name(&ready(node)?.status)
}

pub fn is_ready(node: &Node) -> bool {
    readiness(node) == Some(ConditionStatus::True)
}

pub fn system_info(node: &Node) -> Option<&NodeSystemInfo> {
    // API servers fill in empty strings for a node that has not reported yet.
    node.status
        .as_ref()?
        .node_info
        .as_ref()
        .filter(|info| **info != NodeSystemInfo::default())
}

/// Whether a kubelet has registered the node. It then starts containers, and owns the labels and the status.
pub fn has_kubelet(node: &Node) -> bool {
    system_info(node).is_some_and(|info| is_kubelet(&info.kubelet_version))
}

/// The optional features that the node's kubelet supports. Kubelets before 1.36 declare none.
pub fn declared_features(node: &Node) -> &[String] {
    node.status
        .as_ref()
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default()
}

/// The port on which the node's kubelet serves logs, `exec` and similar requests.
pub fn kubelet_port(node: &Node) -> u16 {
    node.status
        .as_ref()
        .and_then(|status| status.daemon_endpoints.as_ref())
        .and_then(|endpoints| endpoints.kubelet_endpoint.as_ref())
        .and_then(|kubelet| u16::try_from(kubelet.port).ok())
        .filter(|port| *port > 0)
        .unwrap_or(KUBELET_PORT)
}

pub fn taints(node: &Node) -> &[Taint] {
    node.spec
        .as_ref()
        .and_then(|spec| spec.taints.as_deref())
        .unwrap_or_default()
}

/// Whether the node is unschedulable (`kubectl cordon`).
pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true)
}

pub fn zone(node: &Node) -> Option<&str> {
    let labels = node.metadata.labels.as_ref()?;
    labels
        .get(LABEL_ZONE)
        .map(String::as_str)
        .filter(|zone| !zone.is_empty())
}

/// The amount of each resource that pods may use, as in `cpu: 3920m`. `None` if the node does not report any.
pub fn allocatable(node: &Node) -> Option<&BTreeMap<String, Quantity>> {
    node.status
        .as_ref()?
        .allocatable
        .as_ref()
        .filter(|all| !all.is_empty())
}
