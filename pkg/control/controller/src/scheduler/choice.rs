//! Selects a node for a pod: among the feasible nodes, the one with the fewest pods of the same controller,
//! then the fewest pods. The filters run in the order of kube-scheduler's, so that a node gets the same
//! reason.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Taint;
use svcnet_model::read::taint::TaintEffect;

use super::cluster::{Cluster, NodeInfo};
use super::constraints::{Constraints, PodInfo};
use super::reason::{UnfitReason, UnschedulableReason};
use super::topology::Topology;
use super::volumes::PodVolumes;

/// The pod to place.
pub(super) struct Request<'a> {
    pub(super) pod: &'a PodInfo,
    pub(super) constraints: &'a Constraints,
    pub(super) volumes: &'a PodVolumes<'a>,
    /// The node of an earlier choice, whose writes may be under way.
    pub(super) assumed_node: Option<&'a str>,
    /// How often provisioners have failed to create a volume of the pod, by node.
    pub(super) provisioning_failures: &'a BTreeMap<String, u32>,
}

/// The preference among feasible nodes. The lowest rank wins, and the fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    /// The choice is deterministic, so the same node would otherwise be tried forever.
    provisioning_failures: u32,
    is_new_choice: bool,
    soft_taints: usize,
    siblings: usize,
    pods: usize,
    name: &'a str,
}

pub(super) fn choose<'a>(
    request: &Request<'_>,
    cluster: &Cluster<'a>,
) -> Result<&'a str, UnschedulableReason> {
    if cluster.nodes.is_empty() {
        return Err(UnschedulableReason::NoKubelet);
    }

    let topology = Topology::new(request.pod, request.constraints, cluster);
    let mut siblings: BTreeMap<&str, usize> = BTreeMap::new();
    for (node, other) in &cluster.pods {
        if request.pod.is_sibling_of(other) {
            *siblings.entry(node).or_default() += 1;
        }
    }

    let mut counts: BTreeMap<UnfitReason, usize> = BTreeMap::new();
    let mut best: Option<Rank<'a>> = None;
    for node_info in &cluster.nodes {
        let NodeInfo { name, node, usage } = *node_info;
        let mut reasons = unfit_reasons(request, &topology, *node_info);
        if reasons.is_empty() {
            reasons = unfit_reasons_with_nominees(request, cluster, *node_info);
        }

        if reasons.is_empty() {
            let rank = Rank {
                provisioning_failures: request
                    .provisioning_failures
                    .get(name)
                    .copied()
                    .unwrap_or_default(),
                is_new_choice: request.assumed_node != Some(name),
                soft_taints: node
                    .soft_taints
                    .iter()
                    .filter(|taint| !request.constraints.tolerates(taint))
                    .count(),
                siblings: siblings.get(name).copied().unwrap_or_default(),
                pods: usage.pods,
                name,
            };
            if best.is_none_or(|best| rank < best) {
                best = Some(rank);
            }
        }

        for reason in reasons {
            *counts.entry(reason).or_default() += 1;
        }
    }

    match best {
        Some(best) => Ok(best.name),
        None => Err(UnschedulableReason::NoFeasibleNode(cluster.nodes.len(), counts)),
    }
}

/// The reasons of the first filter that rejects a node.
fn unfit_reasons(
    request: &Request<'_>,
    topology: &Topology<'_>,
    node_info: NodeInfo<'_>,
) -> Vec<UnfitReason> {
    let reasons = node_unfit_reasons(request.pod, request.constraints, node_info);
    if !reasons.is_empty() {
        return reasons;
    }

    let has_disk_conflict = request
        .pod
        .disks
        .iter()
        .any(|disk| node_info.usage.disks.iter().any(|used| used.conflicts(disk)));
    if has_disk_conflict {
        return vec![UnfitReason::Disk];
    }

    let conflicts = request.volumes.conflicts(node_info);
    if !conflicts.is_empty() {
        return conflicts.into_iter().map(UnfitReason::Volume).collect();
    }

    if let Some(reason) = topology.unfit_reason(node_info.node) {
        return vec![reason];
    }

    let declared = &node_info.node.declared_features;
    let has_features = request
        .constraints
        .features
        .iter()
        .all(|feature| declared.iter().any(|name| name == feature));
    if has_features {
        Vec::new()
    } else {
        vec![UnfitReason::Features]
    }
}

/// As in kube-scheduler, a pod must fit both with and without the pods that are nominated for a node: they
/// need their room, but may never arrive.
fn unfit_reasons_with_nominees(
    request: &Request<'_>,
    cluster: &Cluster<'_>,
    node_info: NodeInfo<'_>,
) -> Vec<UnfitReason> {
    if !cluster.nominees.iter().any(|(node, _)| *node == node_info.name) {
        return Vec::new();
    }

    let mut usage = node_info.usage.clone();
    let mut cluster = cluster.clone();
    for &(node, nominee) in &cluster.nominees {
        if node == node_info.name {
            usage.add(nominee);
            cluster.pods.push((node, nominee));
        }
    }

    let topology = Topology::new(request.pod, request.constraints, &cluster);
    let node_info = NodeInfo {
        name: node_info.name,
        node: node_info.node,
        usage: &usage,
    };
    unfit_reasons(request, &topology, node_info)
}

/// The reasons why the node itself does not fit. As in kube-scheduler, only insufficient resources are listed
/// together.
fn node_unfit_reasons(
    pod: &PodInfo,
    constraints: &Constraints,
    NodeInfo { name, node, usage }: NodeInfo<'_>,
) -> Vec<UnfitReason> {
    let cordon = Taint {
        key: "node.kubernetes.io/unschedulable".to_string(),
        effect: TaintEffect::NoSchedule.as_str().to_string(),
        ..Taint::default()
    };
    if node.is_unschedulable && !constraints.tolerates(&cordon) {
        return vec![UnfitReason::Unschedulable];
    }

    if !constraints.tolerates_all(&node.taints) {
        return vec![UnfitReason::Taint];
    }

    if !constraints.selector.matches(name, &node.labels) {
        return vec![UnfitReason::Selector];
    }

    let has_port_conflict = pod
        .host_ports
        .iter()
        .any(|port| usage.host_ports.iter().any(|used| used.conflicts(port)));
    if has_port_conflict {
        return vec![UnfitReason::Ports];
    }

    let mut unfit_reasons = Vec::new();
    if !node.can_allocate("pods", usage.pods as u128 + 1) {
        unfit_reasons.push(UnfitReason::Pods);
    }

    for (resource, amount) in pod.requests.iter() {
        let used = usage.requests.get(resource).unwrap_or_default();
        if !node.can_allocate(resource, used.saturating_add(amount)) {
            unfit_reasons.push(UnfitReason::Insufficient(resource.to_string()));
        }
    }
    unfit_reasons
}
