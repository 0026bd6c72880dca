//! The condition `ProxyMode` of a Node, which other nodes read.
//!
//! Released proxies report their mode only in the message, so the proxy builds it from the constants here.

use k8s_openapi::api::core::v1::Node;

use crate::read::node;
use crate::wellknown::CONDITION_PROXY_MODE;

/// Precedes the mode in use, if it is the requested one.
pub const IMPLEMENTED_BY: &str = "services are implemented by ";
/// Precedes the mode in use, after a requested one that is unavailable.
pub const USING_FALLBACK: &str = ", using ";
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
        .strip_prefix(IMPLEMENTED_BY)
        .or_else(|| message.split_once(USING_FALLBACK).map(|(_, used)| used));
    used.is_some_and(|mode| mode.starts_with("userspace")) || message.ends_with(STILL_RELAYING)
}
