//! Which pods are deleted first when a ReplicaSet is scaled down: `ActivePodsWithRanks` of
//! kube-controller-manager.

use std::cmp::{Ordering, Reverse};
use std::collections::HashMap;

use jiff::Timestamp;

use crate::object::pod::PodView;

/// The pods to delete. `related` are the active pods of all ReplicaSets of the same Deployment.
pub(super) fn pods_to_delete<'a>(
    mut pods: Vec<&'a PodView>,
    related: &[&PodView],
    count: usize,
    now: Timestamp,
) -> Vec<&'a PodView> {
    let mut on_node: HashMap<&str, usize> = HashMap::new();
    for pod in related {
        *on_node.entry(&pod.node).or_default() += 1;
    }

    if count < pods.len() {
        pods.sort_by(|a, b| order(a, b, &on_node, now));
        pods.truncate(count);
    }
    pods
}

/// Orders pods by deletion priority: lesser ones are deleted first.
fn order(a: &PodView, b: &PodView, on_node: &HashMap<&str, usize>, now: Timestamp) -> Ordering {
    // Pods without a node come first.
    b.node
        .is_empty()
        .cmp(&a.node.is_empty())
        .then_with(|| a.phase.cmp(&b.phase))
        .then_with(|| a.is_ready().cmp(&b.is_ready()))
        .then_with(|| a.deletion_cost().cmp(&b.deletion_cost()))
        .then_with(|| pods_on_same_node(b, on_node).cmp(&pods_on_same_node(a, on_node)))
        .then_with(|| match (a.ready_since(), b.ready_since()) {
            (Some(a), Some(b)) => age(a, now).cmp(&age(b, now)),
            _ => Ordering::Equal,
        })
        .then_with(|| Reverse(a.restarts).cmp(&Reverse(b.restarts)))
        .then_with(|| age(a.meta.created, now).cmp(&age(b.meta.created, now)))
        // An arbitrary but stable tie-breaker.
        .then_with(|| a.meta.uid.cmp(&b.meta.uid))
}

fn pods_on_same_node(pod: &PodView, on_node: &HashMap<&str, usize>) -> usize {
    on_node.get(pod.node.as_str()).copied().unwrap_or_default()
}

/// A pod's age on a logarithmic scale, so that pods of similar age are chosen at random.
fn age(since: Timestamp, now: Timestamp) -> u32 {
    let seconds = now.as_second().saturating_sub(since.as_second()).max(0);
    u64::BITS - u64::try_from(seconds).unwrap_or_default().leading_zeros()
}
