//! The condition `IngressServing` of a Node, which other nodes read.

use k8s_openapi::api::core::v1::Node;

use crate::read::condition::ConditionStatus;
use crate::read::node;
use crate::wellknown::CONDITION_INGRESS;

/// Whether the node's ingress connects to pods of other nodes, from the address that is reserved for relays.
pub fn serves(node: &Node) -> bool {
    node::condition(node, CONDITION_INGRESS)
        .is_some_and(|condition| ConditionStatus::True.matches(&condition.status))
}
