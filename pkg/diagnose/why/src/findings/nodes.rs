//! Nodes that should be deleted.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;

use crate::cluster::name_of;
use crate::reason::{Diagnosis, Reason, reason};

/// Finds Nodes that have no agent, and whose address a running Node has too. Either the host was renamed, or
/// another host took over the address.
pub fn former_nodes(nodes: &[Node]) -> Vec<Reason> {
    let found = diagnose_former_nodes(nodes);
    found.into_iter().map(|diagnosis| diagnosis.reason).collect()
}

/// Like [`former_nodes`], with the commands of the hints.
pub fn diagnose_former_nodes(nodes: &[Node]) -> Vec<Diagnosis> {
    let (unresponsive, running): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().partition(|node| is_unresponsive(node));

    unresponsive
        .into_iter()
        .filter_map(|old| former_node(old, &running))
        .collect()
}

fn former_node(old: &Node, running: &[&Node]) -> Option<Diagnosis> {
    let addresses: Vec<IpAddr> = node::addresses(old).collect();
    let (address, new) = running.iter().find_map(|new| {
        let shared = node::addresses(new).find(|address| addresses.contains(address))?;
        Some((shared, name_of(&new.metadata)))
    })?;

    let old = name_of(&old.metadata);
    let reason = reason!(
        FormerNode,
        {address, old, new},
        "the node {old} has the same address {address} as {new}, and no running agent"
    );
    let advice = format!(
        "if its host was renamed, start svcnet there with --node-name {old} to keep its pods, or remove the \
         old one"
    );
    Some(reason.hint_with_command(&advice, format!("kubectl delete node {old}")))
}

/// Whether the node has stopped renewing its Lease.
fn is_unresponsive(node: &Node) -> bool {
    node::ready(node).is_some_and(|ready| ConditionStatus::Unknown.matches(&ready.status))
}
