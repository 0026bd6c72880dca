//! One step of a DaemonSet, by the rules of kube-controller-manager (pkg/controller/daemon).

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::json;
use svcnet_sort::CompactSort as _;

use super::nodes::{NodeConstraints, Placement, bind};
use crate::hash::name_hash;
use crate::history::{CurrentRevision, History};
use crate::kind::{Kind, POD};
use crate::object::count::Rounding;
use crate::object::daemon_set::{DaemonSet, Status};
use crate::object::pod::{Phase, PodView};
use crate::object::status::difference;
use crate::operation::{Operation, Outcome};
use crate::view::View;

const LABEL_HASH: &str = "controller-revision-hash";
const ANNOTATION_GENERATION: &str = "deprecated.daemonset.template.generation";
const LABEL_GENERATION: &str = "pod-template-generation";

/// The pods of the set on one node.
struct NodePods<'a> {
    placement: Placement,
    pods: Vec<&'a PodView>,
}

pub(crate) fn plan(view: &View, set: &DaemonSet, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    if set.meta.is_terminating {
        return outcome;
    }
    let controller = set.controller();
    let (claimed, operations) = controller.claim(POD, &view.pods);
    outcome.operations = operations;
    let history = History::of(&controller, &view.revisions, &mut outcome);
    let hash = name_hash(set.spec.template.text(), set.status.collision_count);
    let mut labels = set.spec.template.labels();
    labels.insert(LABEL_HASH.to_string(), hash.clone());
    let identity = (format!("{}-{hash}", set.meta.key.name), json!(labels));
    let revision = match history.current(
        &controller,
        &set.spec.template,
        identity,
        &view.revisions,
        &mut outcome,
    ) {
        CurrentRevision::Stored(revision) => revision,
        CurrentRevision::Pending => return outcome,
        CurrentRevision::Collision => {
            let collisions = set.status.collision_count.unwrap_or_default().saturating_add(1);
            let status = json!({"collisionCount": collisions});
            outcome.add(Operation::status(Kind::DaemonSet, &set.meta, status));
            return outcome;
        }
    };
    let hash = revision.meta.labels.get(LABEL_HASH).cloned().unwrap_or(hash);
    let used: BTreeSet<&str> = claimed
        .iter()
        .filter_map(|pod| pod.meta.labels.get(LABEL_HASH))
        .map(String::as_str)
        .collect();
    let rollout = Rollout {
        view,
        set,
        hash: &hash,
        hashes: history.hashes_of(&set.spec.template, LABEL_HASH),
        now,
    };
    let by_node = rollout.by_node(&claimed, &mut outcome);
    let status = rollout.status(&by_node);
    if let Some(patch) = difference(&set.status, &status) {
        outcome.add(Operation::status(Kind::DaemonSet, &set.meta, patch));
    }
    let before = outcome.operations.len();
    rollout.complete(&by_node, &mut outcome);
    if outcome.operations.len() == before && set.spec.update_strategy.type_ != "OnDelete" {
        rollout.update(&by_node, &mut outcome);
    }
    let limit = usize::try_from(set.spec.revision_history_limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let mut used = used;
    used.insert(&revision.meta.key.name);
    history.truncate(limit, &used, LABEL_HASH, &mut outcome);
    let available = claimed
        .iter()
        .filter_map(|pod| pod.available_at(set.spec.min_ready_seconds));
    if let Some(at) = available.filter(|at| *at > now).min() {
        outcome.again_at(at);
    }
    outcome
}

struct Rollout<'a> {
    view: &'a View,
    set: &'a DaemonSet,
    hash: &'a str,
    /// The revision hashes that identify pods with the current template.
    hashes: BTreeSet<&'a str>,
    now: Timestamp,
}

impl<'a> Rollout<'a> {
    /// Groups pods by node, with the pod to keep first. Deletes pods that target a node that no longer
    /// exists.
    fn by_node(&self, claimed: &[&'a PodView], outcome: &mut Outcome) -> BTreeMap<&'a str, NodePods<'a>> {
        let constraints = NodeConstraints::of(&self.set.spec.template);
        let nodes = self.view.nodes.iter().map(|(key, node)| {
            let placement = constraints.placement(&key.name, node);
            (
                key.name.as_str(),
                NodePods {
                    placement,
                    pods: Vec::new(),
                },
            )
        });
        let mut by_node: BTreeMap<&str, NodePods<'_>> = nodes.collect();
        for pod in claimed {
            match by_node.get_mut(pod.node_or_target()) {
                Some(on_node) => on_node.pods.push(pod),
                None if pod.node.is_empty() && !pod.meta.is_terminating => {
                    outcome.add(Operation::delete_pod(&pod.meta));
                }
                None => {}
            }
        }
        for on_node in by_node.values_mut() {
            on_node
                .pods
                .compact_sort_by_key(|pod| (pod.node.is_empty(), pod.meta.created, &pod.meta.key.name));
        }
        by_node
    }

    /// Creates missing pods, and deletes those that failed or should not run.
    fn complete(&self, by_node: &BTreeMap<&str, NodePods<'_>>, outcome: &mut Outcome) {
        let mut missing = Vec::new();
        let may_surge = self.limits(by_node).0 > 0;
        for (node, on_node) in by_node {
            let alive = || on_node.pods.iter().filter(|pod| !pod.meta.is_terminating);
            match on_node.placement {
                Placement::Run if on_node.pods.is_empty() => missing.push(*node),
                Placement::Remove => {
                    outcome
                        .operations
                        .extend(alive().map(|pod| Operation::delete_pod(&pod.meta)));
                }
                Placement::Run | Placement::Keep => {
                    for pod in alive().filter(|pod| pod.is_finished()) {
                        self.replace_finished(node, pod, outcome);
                    }
                    let running: Vec<_> = alive().filter(|pod| !pod.is_finished()).collect();
                    let old = running.iter().find(|pod| !self.is_updated(pod));
                    let new = running.iter().find(|pod| self.is_updated(pod));
                    // During a surge, a node has an old pod and a new one.
                    let kept = if may_surge {
                        [old, new]
                    } else {
                        [running.first(), None]
                    };
                    let is_surplus =
                        |pod: &&&&PodView| !kept.iter().flatten().any(|kept| kept.meta.uid == pod.meta.uid);
                    let surplus = running.iter().filter(is_surplus);
                    outcome
                        .operations
                        .extend(surplus.map(|pod| Operation::delete_pod(&pod.meta)));
                }
            }
        }
        for node in missing.into_iter().take(self.set.spec.template.burst(0)) {
            outcome.add(self.new_pod(node));
        }
    }

    /// Deletes a failed pod, with back-off, because a kubelet may reject every replacement.
    fn replace_finished(&self, node: &str, pod: &PodView, outcome: &mut Outcome) {
        let at = self.view.pod_failures.retry_at(&self.set.meta, node);
        if let Some(at) = at.filter(|at| *at > self.now) {
            outcome.again_at(at);
            return;
        }
        if pod.phase == Phase::Failed {
            let namespace = &pod.meta.key.namespace;
            let name = &pod.meta.key.name;
            let message =
                format!("Found failed daemon pod {namespace}/{name} on node {node}, will try to kill it");
            outcome.add(Operation::warning("FailedDaemonPod", message));
        }
        outcome.add(Operation::delete_pod(&pod.meta));
    }

    fn new_pod(&self, node: &str) -> Operation {
        let set = &self.set;
        let mut pod = set
            .spec
            .template
            .pod(&set.meta.key.namespace, set.controller().reference());
        pod["metadata"]["generateName"] = json!(format!("{}-", set.meta.key.name));
        pod["metadata"]["labels"][LABEL_HASH] = json!(self.hash);
        if let Some(generation) = set.meta.annotation(ANNOTATION_GENERATION) {
            pod["metadata"]["labels"][LABEL_GENERATION] = json!(generation);
        }
        bind(&mut pod, node);
        Operation::create_pod(pod)
    }

    fn is_updated(&self, pod: &PodView) -> bool {
        pod.meta
            .labels
            .get(LABEL_HASH)
            .is_some_and(|hash| self.hashes.contains(hash.as_str()))
    }

    fn is_available(&self, pod: &PodView) -> bool {
        pod.is_available(self.set.spec.min_ready_seconds, self.now)
    }

    /// The maximum numbers of surging nodes and of unavailable nodes during an update.
    fn limits(&self, by_node: &BTreeMap<&str, NodePods<'_>>) -> (i32, i32) {
        let nodes = by_node
            .values()
            .filter(|on_node| on_node.placement == Placement::Run)
            .count();
        let nodes = i32::try_from(nodes).unwrap_or(i32::MAX);
        let update = &self.set.spec.update_strategy.rolling_update;
        let (surge, unavailable) = (
            update.max_surge.of(nodes, Rounding::Up),
            update.max_unavailable.of(nodes, Rounding::Up),
        );
        (
            surge,
            if surge == 0 {
                unavailable.max(1)
            } else {
                unavailable
            },
        )
    }

    fn update(&self, by_node: &BTreeMap<&str, NodePods<'_>>, outcome: &mut Outcome) {
        let (surge, unavailable) = self.limits(by_node);
        if surge > 0 {
            self.surge(by_node, surge, outcome);
            return;
        }
        let (mut missing, mut candidates) = (0, Vec::new());
        for on_node in by_node
            .values()
            .filter(|on_node| on_node.placement == Placement::Run || !on_node.pods.is_empty())
        {
            match on_node.pods.iter().find(|pod| !pod.meta.is_terminating) {
                None => missing += 1,
                Some(pod) if !self.is_available(pod) => {
                    missing += 1;
                    if !self.is_updated(pod) {
                        outcome.add(Operation::delete_pod(&pod.meta));
                    }
                }
                Some(pod) if !self.is_updated(pod) => candidates.push(pod),
                Some(_) => {}
            }
        }
        let count = usize::try_from(unavailable - missing).unwrap_or_default();
        let deleted = candidates.into_iter().take(count);
        outcome
            .operations
            .extend(deleted.map(|pod| Operation::delete_pod(&pod.meta)));
    }

    /// Starts new pods alongside old ones, and deletes an old one when its replacement is available.
    fn surge(&self, by_node: &BTreeMap<&str, NodePods<'_>>, surge: i32, outcome: &mut Outcome) {
        let (mut starting, mut broken, mut candidates) = (0, Vec::new(), Vec::new());
        for (node, on_node) in by_node {
            let alive = || on_node.pods.iter().filter(|pod| !pod.meta.is_terminating);
            let (old, new) = (
                alive().find(|pod| !self.is_updated(pod)),
                alive().find(|pod| self.is_updated(pod)),
            );
            match (old, new) {
                (Some(old), Some(new)) if self.is_available(new) => {
                    outcome.add(Operation::delete_pod(&old.meta))
                }
                (Some(_), Some(_)) => starting += 1,
                (Some(old), None) if on_node.placement == Placement::Run => {
                    if self.is_available(old) {
                        candidates.push(*node)
                    } else {
                        broken.push(*node)
                    }
                }
                _ => {}
            }
        }
        let count = usize::try_from(surge - starting).unwrap_or_default();
        let nodes = broken.into_iter().chain(candidates.into_iter().take(count));
        for node in nodes.take(self.set.spec.template.burst(0)) {
            outcome.add(self.new_pod(node));
        }
    }

    fn status(&self, by_node: &BTreeMap<&str, NodePods<'_>>) -> Status {
        let mut status = Status {
            observed_generation: self.set.meta.generation,
            collision_count: self.set.status.collision_count,
            conditions: self.set.status.conditions.clone(),
            ..Status::default()
        };
        for on_node in by_node.values() {
            let pod = on_node.pods.first();
            if on_node.placement != Placement::Run {
                status.number_misscheduled += i32::from(pod.is_some());
                continue;
            }
            status.desired_number_scheduled += 1;
            let Some(pod) = pod else { continue };
            status.current_number_scheduled += 1;
            status.number_ready += i32::from(pod.is_ready());
            status.number_available += i32::from(self.is_available(pod));
            status.updated_number_scheduled += i32::from(self.is_updated(pod));
        }
        status.number_unavailable = status.desired_number_scheduled - status.number_available;
        status
    }
}
