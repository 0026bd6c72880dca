//! LoadBalancer Services on the nodes' own addresses, without a pool.
//!
//! Only a node knows which of its ports are free. So its agent decides, and lists the result in the Node's
//! annotation `svcnet.io/load-balancer-ports`. The node's proxy serves exactly those ports, and the
//! controller publishes the node's address in the Service's status. A Service's author therefore cannot take
//! a port from a program on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use serde::{Deserialize, Serialize};

use crate::address_annotations::AddressAnnotation;
use crate::ingress_names::{CONTROLLER, LABEL_ENTRANCE, LABEL_GATEWAY, NAMESPACE};
use crate::read::condition::ConditionStatus;
use crate::read::{annotation, node, service};
use crate::types::{ObjectKey, Protocol};

/// The `loadBalancerClass` that requests the nodes' addresses.
pub const CLASS: &str = "svcnet.io/node";
/// The condition of each Service that the controller manages. Its message explains missing addresses.
pub const CONDITION: &str = crate::wellknown::CONDITION_NODE_ADDRESSES;
/// The reason of [`CONDITION`] while a Service is confined to its `loadBalancerIP`. If that request is
/// removed, the agents close the ports until the controller has decided again.
pub const REASON_CONFINED: &str = "RequestedAddress";
/// The condition of a Service while a node has [`LABEL_ENABLE`]. If it is true, only labeled nodes serve the
/// Service. It is in the status, so that the Service's author cannot remove it.
pub const CONDITION_LABELS: &str = "svcnet.io/LabeledNodesOnly";
/// k3s's node label. Once any node has it, only those with the value `true` serve LoadBalancers.
pub const LABEL_ENABLE: &str = "svccontroller.k3s.cattle.io/enablelb";
/// k3s's label that further limits a Service to the nodes with the same value.
const LABEL_POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
pub const ANNOTATION_PORTS: &str = "svcnet.io/load-balancer-ports";
/// The maximum number of Services in [`ANNOTATION_PORTS`]. Further Services get no entry at all.
pub const SERVICES_MAX: usize = 400;

/// The annotations by which a Service requests a pool or an address from one.
const POOL_ANNOTATIONS: [&str; 4] = [
    "metallb.io/address-pool",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/address-pool",
    "metallb.universe.tf/loadBalancerIPs",
];

/// A port and its protocol, formatted as `80/TCP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Port(pub u16, pub Protocol);

/// A node's decision about one Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Grant {
    /// The Service's ports that the node forwards.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<Port>,
    /// Why clients should not use the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// The grants of a node, by `namespace/name` of the Service.
pub type Grants = BTreeMap<String, Grant>;

/// The nodes that a Service asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The only address that the Service uses.
    pub address: Option<IpAddr>,
    /// Whether [`CONDITION_LABELS`] is true.
    pub needs_labels: bool,
    pool: Option<String>,
}

/// The properties of a node that a [`Placement`] selects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTraits {
    /// The InternalIPs.
    pub addresses: Vec<IpAddr>,
    /// Whether [`LABEL_ENABLE`] is `true`; `None` without the label.
    pub is_enabled: Option<bool>,
    pub pool: Option<String>,
}

impl Placement {
    pub fn of(service: &Service) -> Self {
        let condition = service::condition(service, CONDITION_LABELS);
        Self {
            address: requested_address(service),
            needs_labels: condition.is_some_and(|found| ConditionStatus::True.matches(&found.status)),
            pool: label(service.metadata.labels.as_ref(), LABEL_POOL)
                .filter(|pool| !pool.is_empty())
                .map(str::to_string),
        }
    }

    pub fn admits(&self, node: &NodeTraits) -> bool {
        self.matches_address(node) && (!self.needs_labels || self.matches_labels(node))
    }

    pub fn matches_address(&self, node: &NodeTraits) -> bool {
        self.address
            .is_none_or(|address| node.addresses.contains(&address))
    }

    pub fn matches_labels(&self, node: &NodeTraits) -> bool {
        node.is_enabled == Some(true) && (self.pool.is_none() || self.pool == node.pool)
    }
}

impl NodeTraits {
    pub fn of(object: &Node) -> Self {
        let labels = object.metadata.labels.as_ref();
        Self {
            addresses: node::internal_ips(object).collect(),
            is_enabled: label(labels, LABEL_ENABLE).map(|value| value == "true"),
            pool: label(labels, LABEL_POOL).map(str::to_string),
        }
    }
}

fn label<'a>(labels: Option<&'a BTreeMap<String, String>>, name: &str) -> Option<&'a str> {
    labels?.get(name).map(String::as_str)
}

/// The `loadBalancerIP` of a Service that gets this address from a node, if a node has it.
pub fn requested_address(service: &Service) -> Option<IpAddr> {
    let has_class = service::load_balancer_class(service).is_some();
    if !service::is_load_balancer(service) || has_class || needs_pool(service) {
        return None;
    }
    service::requested_load_balancer_ip(service)?.parse().ok()
}

/// Why a Service uses nodes that [`LABEL_ENABLE`] excludes.
pub fn ignored_labels(service: &Service) -> Option<&str> {
    let condition = service::condition(service, CONDITION_LABELS)?;
    if ConditionStatus::False.matches(&condition.status) {
        Some(&condition.message)
    } else {
        None
    }
}

/// Reads a Node's annotation. An invalid one grants nothing.
pub fn grants(node: &Node) -> Grants {
    annotation(&node.metadata, ANNOTATION_PORTS)
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

pub fn ports(service: &Service) -> BTreeSet<Port> {
    service::ports(service)
        .map(|port| Port(port.number, port.protocol))
        .collect()
}

/// Whether the controller should give the Service the nodes' addresses. `by_default` is the server's flag
/// `--node-load-balancer`. The flag does not apply to Services that request a pool, nor to the Services of
/// the ingress, which listens on the nodes by itself.
pub fn is_requested(service: &Service, by_default: bool) -> bool {
    if !service::is_load_balancer(service) {
        return false;
    }

    match service::load_balancer_class(service) {
        Some(class) => class == CLASS,
        None => by_default && !is_exempt(service),
    }
}

fn is_exempt(service: &Service) -> bool {
    // Earlier releases ignored these annotations, so a Service that is already on the nodes stays there.
    let is_annotated =
        AddressAnnotation::of(service).is_some() && service::condition(service, CONDITION).is_none();
    is_annotated || service::requested_load_balancer_ip(service).is_some() || needs_pool(service)
}

fn needs_pool(service: &Service) -> bool {
    let meta = &service.metadata;
    POOL_ANNOTATIONS
        .iter()
        .any(|key| has_key(meta.annotations.as_ref(), key))
        || has_key(meta.labels.as_ref(), LABEL_GATEWAY)
        || has_key(meta.labels.as_ref(), LABEL_ENTRANCE)
        || ObjectKey::of(meta) == ObjectKey::new(NAMESPACE, CONTROLLER)
}

fn has_key(map: Option<&BTreeMap<String, String>>, key: &str) -> bool {
    map.is_some_and(|map| map.contains_key(key))
}

/// Whether the Service uses the nodes' addresses, for code that does not know the server's flags.
pub fn is_in_use(service: &Service) -> bool {
    is_requested(service, false)
        || (service::is_load_balancer(service) && service::condition(service, CONDITION).is_some())
}

/// The reason why the controller has assigned no node address to a Service.
pub fn refusal(service: &Service) -> Option<&str> {
    let condition = service::condition(service, CONDITION)?;
    if ConditionStatus::False.matches(&condition.status) {
        Some(&condition.message)
    } else {
        None
    }
}

impl Grant {
    pub fn new(ports: BTreeSet<Port>, refusal: Option<String>) -> Self {
        Self { ports, refusal }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(number, protocol) = self;
        write!(f, "{number}/{}", protocol.as_str())
    }
}

impl From<Port> for String {
    fn from(port: Port) -> Self {
        port.to_string()
    }
}

impl TryFrom<String> for Port {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        const INVALID: &str = "not PORT/PROTOCOL";

        let (number, protocol) = text.split_once('/').ok_or(INVALID)?;
        let number = number.parse().map_err(|_| INVALID)?;
        let protocol = Protocol::parse(Some(protocol)).ok_or(INVALID)?;
        Ok(Self(number, protocol))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn load_balancer(metadata: Value, class: Option<&str>) -> Service {
        let spec = json!({"type": "LoadBalancer", "loadBalancerClass": class});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn the_flag_applies_to_services_that_request_nothing_else() {
        let plain = load_balancer(json!({}), None);
        assert!(!is_requested(&plain, false));
        assert!(is_requested(&plain, true));

        let own_class = load_balancer(json!({}), Some(CLASS));
        let other_class = load_balancer(json!({}), Some("example.com/other"));
        let from_pool = load_balancer(json!({"annotations": {"metallb.io/address-pool": "a"}}), None);
        let ingress = load_balancer(json!({"namespace": NAMESPACE, "name": CONTROLLER}), None);

        for by_default in [false, true] {
            assert!(is_requested(&own_class, by_default));
            assert!(!is_requested(&other_class, by_default));
            assert!(!is_requested(&from_pool, by_default));
            assert!(!is_requested(&ingress, by_default));
        }
    }

    #[test]
    fn an_annotation_for_cilium_requests_a_pool_unless_the_service_is_on_the_nodes() {
        let mut service = load_balancer(json!({"annotations": {"lbipam.cilium.io/ips": "10.0.0.1"}}), None);
        assert!(!is_requested(&service, true));

        let condition = json!({
            "type": CONDITION,
            "status": "True",
            "reason": "Assigned",
            "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        service.status = from_value(json!({"conditions": [condition]})).unwrap();
        assert!(is_requested(&service, true));
    }

    fn parse_grants(annotation: &str) -> Grants {
        let node = json!({"metadata": {"annotations": {ANNOTATION_PORTS: annotation}}});
        grants(&from_value(node).unwrap())
    }

    #[test]
    fn an_invalid_annotation_grants_nothing() {
        let valid = parse_grants(r#"{"default/web": {"ports": ["53/UDP"]}}"#);
        assert_eq!(valid["default/web"].ports, [Port(53, Protocol::Udp)].into());
        assert_eq!(
            parse_grants(r#"{"default/web": {"ports": ["2147483648/TCP"]}}"#),
            Grants::new()
        );
    }
}
