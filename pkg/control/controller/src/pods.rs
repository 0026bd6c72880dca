//! Common code of the controllers for nodes and their pods.

use std::fmt;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::wellknown::ANNOTATION_ROLES;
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
