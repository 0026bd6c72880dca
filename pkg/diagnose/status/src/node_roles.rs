//! Reads the roles that svcnet runs on a node from the Node's annotation.

use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::node;
use svcnet_model::wellknown::ANNOTATION_ROLES;

pub(crate) fn roles(node: &Node) -> Option<&String> {
    node.metadata.annotations.as_ref()?.get(ANNOTATION_ROLES)
}

pub(crate) fn has_role(node: &Node, role: &str) -> bool {
    roles(node).is_some_and(|roles| roles.split(',').any(|known| known == role))
}

/// Whether the absence of the node's agent would be a finding of its own.
pub(crate) fn expects_agent(node: &Node) -> bool {
    node::is_ready(node) && roles(node).is_some()
}
