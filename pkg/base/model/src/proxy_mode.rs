//! The condition `ProxyMode` of a Node, which other nodes read.

use k8s_openapi::api::core::v1::Node;

use crate::read::node;
use crate::wellknown::CONDITION_PROXY_MODE;

/// The suffix of the condition's message while connections from userspace mode are still relayed.
pub const STILL_RELAYING: &str = "connections of userspace mode are still relayed";

/// Whether the node's proxy relays connections in user space, so that pods see the node's address instead of
/// the client's.
pub fn relays(node: &Node) -> bool {
    let condition = node::condition(node, CONDITION_PROXY_MODE);
    let Some(message) = condition.and_then(|condition| condition.message.as_deref()) else {
        return false;
    };

    // As in "asked for ipvs, using userspace: no ipvs: …".
    let used = message
        .strip_prefix("services are implemented by ")
        .or_else(|| message.split_once(", using ").map(|(_, used)| used));
    used.is_some_and(|mode| mode.starts_with("userspace")) || message.ends_with(STILL_RELAYING)
}
