//! ClusterNetworkPolicies, and the nodes that their rules select.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use serde::{Deserialize, Serialize};
use svcnet_model::ingress_node::{self, Listeners};
use svcnet_model::read::node;
use svcnet_model::reserved_addresses;
use svcnet_model::selector::LabelSelector;
use svcnet_model::types::{CidrList, PodCidr};
use svcnet_model::wellknown::{ANNOTATION_INGRESS_PORTS, ANNOTATION_ROLES, component};

use super::node_ports::{Forwarded, NodePorts, custom_node_ports};
use crate::model::{Direction, Namespaces, ObjectKey, PodSelector, Rule};
use crate::verdict::FIRST_PORT_ON_NODES;
use crate::view::{LABEL_NAME, Labels, PodFacts, View};

/// The maximum length of a domain name as text (RFC 1035, 2.3.4).
const DOMAIN_LENGTH_MAX: usize = 253;
/// Bounds the work for a host with many addresses. Those in its status come first.
const HOST_ADDRESSES_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[non_exhaustive]
pub enum Tier {
    Admin,
    Baseline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[non_exhaustive]
pub enum Action {
    Accept,
    Deny,
    /// Skips the rest of the tier.
    Pass,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterPolicy {
    pub tier: Tier,
    /// The order within the tier, lowest first.
    pub priority: i32,
    pub subject: PodSelector,
    /// The invalid fields, each with what is enforced instead.
    pub problems: Vec<String>,
    pub(super) ingress: Vec<ClusterRule>,
    pub(super) egress: Vec<ClusterRule>,
}

/// A rule matches a connection to one of its ports, if any of its peers, nodes or domains does.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterRule {
    /// The rule's name, or its position, as in `egress[0]`.
    pub name: String,
    pub action: Action,
    /// The pods, networks and ports.
    pub matches: Rule,
    pub nodes: Vec<LabelSelector>,
    pub domains: Vec<DomainPattern>,
}

/// A domain name, or `*.` and a domain name for all names below it. In lower case, without a trailing dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DomainPattern(String);

/// The fields of a node that policies depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    pub(crate) labels: Labels,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) pod_networks: Vec<PodCidr>,
    /// All addresses at which the host is known to accept connections.
    pub(crate) host_addresses: Vec<IpAddr>,
    pub(crate) listeners: Listeners,
    pub(crate) forwarded: Vec<Forwarded>,
}

/// The part of the cluster's state that a [`View`] lacks, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tiers {
    pub policies: BTreeMap<String, ClusterPolicy>,
    pub nodes: BTreeMap<String, NodeFacts>,
    /// The networks from which svcnet assigns pod addresses. Empty with another network plugin, which may use
    /// any of their addresses for its nodes.
    pub pod_networks: Vec<PodCidr>,
    pub(crate) custom_node_ports: NodePorts,
}

impl Tier {
    pub const BOTH: [Self; 2] = [Self::Admin, Self::Baseline];
}

impl ClusterPolicy {
    pub fn rules(&self, direction: Direction) -> &[ClusterRule] {
        match direction {
            Direction::Ingress => &self.ingress,
            Direction::Egress => &self.egress,
        }
    }

    pub fn all_rules(&self) -> impl Iterator<Item = &ClusterRule> {
        self.ingress.iter().chain(&self.egress)
    }

    /// Whether a pod is a subject. A pod may outlive its Namespace, and then keeps the policies that select
    /// all namespaces or its namespace's name.
    pub fn applies_to(&self, view: &View, key: &ObjectKey, pod: &PodFacts) -> bool {
        if !view.namespaces.contains_key(&key.namespace)
            && let Namespaces::Labelled(namespaces) = &self.subject.namespaces
        {
            let labels = Labels::from([(LABEL_NAME.to_string(), key.namespace.clone())]);
            return namespaces.matches_labels(Some(&labels))
                && self.subject.pods.matches_labels(Some(&pod.labels));
        }

        view.selects(&self.subject, key, pod)
    }
}

impl DomainPattern {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('.').unwrap_or(text);
        let domain = text.strip_prefix("*.").unwrap_or(text);
        if domain.len() > DOMAIN_LENGTH_MAX || !domain.split('.').all(is_label) {
            return None;
        }
        Some(Self(text.to_ascii_lowercase()))
    }

    /// The domain below which a wildcard matches.
    pub(crate) fn parent(&self) -> Option<&str> {
        self.0.strip_prefix("*.")
    }

    /// Whether the pattern covers a name in lower case.
    pub(crate) fn matches(&self, name: &str) -> bool {
        match self.parent() {
            Some(parent) => name
                .strip_suffix(parent)
                .is_some_and(|labels| labels.len() > 1 && labels.ends_with('.')),
            None => self.0 == name,
        }
    }
}

fn is_label(label: &str) -> bool {
    !label.is_empty()
        && label
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
}

impl NodeFacts {
    pub fn of(node: &Node) -> Self {
        let pod_networks = node::pod_cidrs(node);
        let mut host_addresses = reserved_addresses::of_node(node);
        host_addresses.truncate(HOST_ADDRESSES_MAX);

        // Another network plugin could assign these addresses to pods.
        let roles = node
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(ANNOTATION_ROLES));
        if roles.is_some_and(|roles| roles.split(',').any(|role| role == component::CNI)) {
            host_addresses.extend(pod_networks.iter().copied().flat_map(node_addresses));
        }

        Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            addresses: node::addresses(node).collect(),
            pod_networks,
            host_addresses,
            listeners: listeners(node),
            forwarded: Forwarded::of(node),
        }
    }

    /// Omits the addresses that could be those of pods, so that a node cannot pass a pod off as its ingress.
    pub(crate) fn outside(mut self, pods: Option<&CidrList>) -> Self {
        let own: Vec<IpAddr> = self
            .pod_networks
            .iter()
            .copied()
            .flat_map(node_addresses)
            .collect();
        if let Some(pods) = pods {
            self.host_addresses
                .retain(|address| own.contains(address) || !pods.iter().any(|net| net.contains(address)));
        }
        self
    }

    /// The host's addresses that a `nodes` peer does not match, such as that of a VPN.
    pub(crate) fn secondary_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.host_addresses.iter().copied().filter(|address| {
            !self.addresses.contains(address) && !self.pod_networks.iter().any(|pods| pods.contains(*address))
        })
    }

    /// The addresses of the host and of its pods.
    pub(crate) fn networks(&self) -> impl Iterator<Item = IpNet> {
        let pods = self.pod_networks.iter().map(|network| network.net());
        self.host_addresses.iter().copied().map(IpNet::from).chain(pods)
    }
}

/// The plausible listeners of a node's ingress. After a rollback, only [`ANNOTATION_INGRESS_PORTS`] is current.
fn listeners(node: &Node) -> Listeners {
    let annotations = node.metadata.annotations.as_ref();
    let current = annotations.and_then(|all| all.get(ANNOTATION_INGRESS_PORTS));
    let is_current =
        |port: u16| current.is_none_or(|all| all.split(',').any(|entry| entry.parse() == Ok(port)));

    let mut listeners = ingress_node::listeners(node);
    listeners
        .retain(|&on_node, port| on_node >= FIRST_PORT_ON_NODES || (on_node == *port && is_current(on_node)));
    listeners
}

/// The addresses of a pod network that its node uses itself, also to masquerade external clients.
pub(super) fn node_addresses(network: PodCidr) -> impl Iterator<Item = IpAddr> {
    [network.net().network(), network.gateway()]
        .into_iter()
        .chain(network.relay())
}

impl Tiers {
    /// Lets Deny rules cover the node ports of these Services that are outside the default range.
    #[must_use]
    pub fn with_services<'a>(mut self, services: impl IntoIterator<Item = &'a Service>) -> Self {
        self.custom_node_ports = services.into_iter().flat_map(custom_node_ports).collect();
        self
    }

    /// Whether a LoadBalancer of this namespace uses the nodes' addresses.
    pub(crate) fn forwards_to(&self, namespace: &str) -> bool {
        let mut ports = self.nodes.values().flat_map(|node| &node.forwarded);
        ports.any(|port| port.namespace.as_deref() == Some(namespace))
    }

    /// The policies of a tier that have rules for a pod in a direction, in the order of evaluation. The API
    /// leaves the order of equal priorities open; here the name decides.
    pub fn applying(
        &self,
        view: &View,
        key: &ObjectKey,
        pod: &PodFacts,
        tier: Tier,
        direction: Direction,
    ) -> Vec<(&str, &ClusterPolicy)> {
        let mut policies = Vec::new();
        for (name, policy) in &self.policies {
            if policy.tier == tier && !policy.rules(direction).is_empty() && policy.applies_to(view, key, pod)
            {
                policies.push((name.as_str(), policy));
            }
        }

        policies.sort_by_key(|(name, policy)| (policy.priority, *name));
        policies
    }

    /// Whether an address belongs to a node that the selector matches.
    pub(super) fn is_of_node(&self, selector: &LabelSelector, address: IpAddr) -> bool {
        self.nodes
            .values()
            .any(|node| node.addresses.contains(&address) && selector.matches_labels(Some(&node.labels)))
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "Admin",
            Self::Baseline => "Baseline",
        })
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accept => "Accept",
            Self::Deny => "Deny",
            Self::Pass => "Pass",
        })
    }
}

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
