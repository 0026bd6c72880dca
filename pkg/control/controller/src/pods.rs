//! Common code of the controllers for nodes and their pods.

use std::fmt;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use svcnet_model::read::{node, pod};
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::wellknown::{
    ANNOTATION_NOT_FOR_KUBELETS, ANNOTATION_ROLES, LABEL_CREATED_BY, VERSION_SUFFIX,
};
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::{Change, Informers, Scope, SharedKey};

pub(crate) enum Event {
    Node(Change<Node>),
    Pod(Change<Pod>),
}

pub(crate) fn watch(informers: &Informers) -> Events<Event> {
    Events::from_iter([
        changes(informers, Scope::default(), Event::Node),
        changes(informers, Scope::default(), Event::Pod),
    ])
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Node(ObjectKey),
    Pod(ObjectKey),
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(key) => write!(f, "node {key}"),
            Self::Pod(key) => write!(f, "pod {key}"),
        }
    }
}

/// Who writes a Node's status and renews its Lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reporter {
    /// svcnet's agent: on a host without a kubelet, and in a lab, where it also runs the pods.
    Agent,
    Kubelet,
    /// A user has created the Node, and no host has claimed it.
    Nobody,
}

impl Reporter {
    pub(crate) fn of(node: &Node) -> Self {
        match node::system_info(node).map(|info| info.kubelet_version.as_str()) {
            None | Some("") => Self::Nobody,
            Some(version) if version.contains(VERSION_SUFFIX) => Self::Agent,
            Some(_) => Self::Kubelet,
        }
    }
}

/// Whether a Pod represents something that no kubelet runs: the ingress, a process of `svcnet pod run`, or a
/// container that a runtime started. The first release only labeled the latter.
pub(crate) fn is_started_elsewhere(pod: &Pod) -> bool {
    pod.annotations().contains_key(ANNOTATION_NOT_FOR_KUBELETS)
        || pod
            .labels()
            .get(LABEL_CREATED_BY)
            .is_some_and(|creator| creator == "cni")
}

/// The node that a pod is bound to.
pub(crate) fn node_of(pod: &Pod) -> Option<SharedKey> {
    pod::node_name(pod).map(|name| SharedKey::of(&node_key(name)))
}

/// Whether a node's agent reports this role.
pub(crate) fn has_role(node: &Node, role: &str) -> bool {
    node.annotations()
        .get(ANNOTATION_ROLES)
        .is_some_and(|roles| roles.split(',').any(|listed| listed == role))
}

pub(crate) fn node_key(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}
