//! Reconciles a DaemonSet, by the rules of kube-controller-manager (pkg/controller/daemon).

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::json;

use super::nodes::{NodeConstraints, Placement, bind};
use crate::hash::name_hash;
use crate::history::{CurrentRevision, History};
use crate::kind::{Kind, POD};
use crate::object::UpdateStrategyType;
use crate::object::count::{self, RolloutLimits, Rounding};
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

impl<'a> NodePods<'a> {
    /// The pods that are not being deleted.
    fn non_terminating(&self) -> impl Iterator<Item = &'a PodView> {
        self.pods.iter().copied().filter(|pod| !pod.meta.is_terminating)
    }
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
    let name = format!("{}-{hash}", set.meta.key.name);

    let revision = match history.current(
        &controller,
        &set.spec.template,
        name,
        labels,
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
    rollout.manage_pods(&by_node, &mut outcome);
    if outcome.operations.len() == before && set.spec.update_strategy.type_ != UpdateStrategyType::OnDelete {
        rollout.update(&by_node, &mut outcome);
    }

    let mut used: BTreeSet<&str> = claimed
        .iter()
        .filter_map(|pod| pod.meta.labels.get(LABEL_HASH))
        .map(String::as_str)
        .collect();
    used.insert(&revision.meta.key.name);
    history.truncate(set.spec.revision_history_limit, &used, LABEL_HASH, &mut outcome);

    outcome.requeue_when_available(&claimed, set.spec.min_ready_seconds, now);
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
        let mut by_node = BTreeMap::new();
        for (key, node) in self.view.nodes.iter() {
            let on_node = NodePods {
                placement: constraints.placement(&key.name, node),
                pods: Vec::new(),
            };
            by_node.insert(key.name.as_str(), on_node);
        }

        for pod in claimed {
            // Its containers have exited, but a finalizer or a lost kubelet may keep the object forever.
            if pod.is_finished() && pod.meta.is_terminating {
                continue;
            }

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
                .sort_by_key(|pod| (pod.node.is_empty(), pod.meta.created, &pod.meta.key.name));
        }

        by_node
    }

    /// Creates missing pods, and deletes those that failed or should not run.
    fn manage_pods(&self, by_node: &BTreeMap<&str, NodePods<'_>>, outcome: &mut Outcome) {
        let mut missing = Vec::new();
        let strategy = &self.set.spec.update_strategy;
        let may_surge = strategy.type_ != UpdateStrategyType::OnDelete
            && strategy.rolling_update.max_surge.of(1, Rounding::Up) > 0;
        for (node, on_node) in by_node {
            match on_node.placement {
                Placement::Run if on_node.pods.is_empty() => missing.push(*node),
                Placement::Run if may_surge && on_node.non_terminating().next().is_none() => {
                    missing.push(*node)
                }
                Placement::Remove => {
                    for pod in on_node.non_terminating() {
                        outcome.add(Operation::delete_pod(&pod.meta));
                    }
                }
                Placement::Run | Placement::Keep => {
                    for pod in on_node.non_terminating().filter(|pod| pod.is_finished()) {
                        self.replace_finished(node, pod, outcome);
                    }
                    self.delete_surplus(on_node, may_surge, outcome);
                }
            }
        }

        for node in missing.into_iter().take(self.set.spec.template.burst(0)) {
            outcome.add(self.new_pod(node));
        }
    }

    /// Keeps one pod on a node, or an old one and a new one if the update may surge.
    fn delete_surplus(&self, on_node: &NodePods<'_>, may_surge: bool, outcome: &mut Outcome) {
        let mut has_old = false;
        let mut has_new = false;
        for pod in on_node.non_terminating().filter(|pod| !pod.is_finished()) {
            let has_pod = if may_surge && self.is_updated(pod) {
                &mut has_new
            } else {
                &mut has_old
            };
            if *has_pod {
                outcome.add(Operation::delete_pod(&pod.meta));
            }
            *has_pod = true;
        }
    }

    /// Deletes a failed pod, with back-off, because a kubelet may reject every replacement.
    fn replace_finished(&self, node: &str, pod: &PodView, outcome: &mut Outcome) {
        let at = self.view.pod_failures.retry_at(&self.set.meta, Some(node));
        if let Some(at) = at
            && at > self.now
        {
            outcome.requeue_at(at);
            return;
        }

        let key = &*pod.meta.key;
        if pod.phase == Phase::Failed {
            let message = format!("Found failed daemon pod {key} on node {node}, will try to kill it");
            outcome.add(Operation::warning("FailedDaemonPod", message));
        } else {
            let message = format!("Found succeeded daemon pod {key} on node {node}, will try to delete it");
            outcome.add(Operation::normal("SucceededDaemonPod", message));
        }

        outcome.add(Operation::delete_pod(&pod.meta));
    }

    fn new_pod(&self, node: &str) -> Operation {
        let set = &self.set;
        let mut pod = set
            .spec
            .template
            .pod(&set.meta.key.namespace, set.controller().reference());
        pod.set_name_prefix(&set.meta.key.name);
        pod.set_label(LABEL_HASH, self.hash);
        if let Some(generation) = set.meta.annotation(ANNOTATION_GENERATION) {
            pod.set_label(LABEL_GENERATION, generation);
        }
        bind(&mut pod, &set.spec.template, node);

        Operation::create_pod(pod.into_value())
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
    fn limits(&self, by_node: &BTreeMap<&str, NodePods<'_>>) -> RolloutLimits {
        let nodes = by_node
            .values()
            .filter(|on_node| on_node.placement == Placement::Run)
            .count();
        let nodes = count::from_len(nodes);

        let update = &self.set.spec.update_strategy.rolling_update;
        let surge = update.max_surge.of(nodes, Rounding::Up);
        let unavailable = update.max_unavailable.of(nodes, Rounding::Up);
        RolloutLimits {
            max_surge: surge,
            max_unavailable: if surge == 0 {
                unavailable.max(1)
            } else {
                unavailable
            },
        }
    }

    fn update(&self, by_node: &BTreeMap<&str, NodePods<'_>>, outcome: &mut Outcome) {
        let limits = self.limits(by_node);
        if limits.max_surge > 0 {
            self.surge(by_node, limits.max_surge, outcome);
            return;
        }

        let mut missing = 0;
        let mut candidates = Vec::new();
        for on_node in by_node
            .values()
            .filter(|on_node| on_node.placement == Placement::Run || !on_node.pods.is_empty())
        {
            match on_node.non_terminating().next() {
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

        let count = usize::try_from(limits.max_unavailable - missing).unwrap_or_default();
        for pod in candidates.into_iter().take(count) {
            outcome.add(Operation::delete_pod(&pod.meta));
        }
    }

    /// Starts new pods alongside old ones, and deletes an old one when its replacement is available.
    fn surge(&self, by_node: &BTreeMap<&str, NodePods<'_>>, surge: i32, outcome: &mut Outcome) {
        let mut starting = 0;
        let mut unavailable_nodes = Vec::new();
        let mut candidates = Vec::new();
        let mut irreplaceable = Vec::new();
        let mut available_surplus = 0;

        for (node, on_node) in by_node {
            let old = on_node.non_terminating().find(|pod| !self.is_updated(pod));
            let new = on_node.non_terminating().find(|pod| self.is_updated(pod));
            available_surplus += i32::from(old.or(new).is_some_and(|pod| self.is_available(pod)));
            available_surplus -= i32::from(on_node.placement == Placement::Run);

            match (old, new) {
                (Some(old), Some(new)) if self.is_available(new) => {
                    outcome.add(Operation::delete_pod(&old.meta))
                }
                (Some(old), Some(new)) => {
                    starting += 1;
                    if !old.is_ready() && new.is_active() {
                        outcome.add(Operation::delete_pod(&old.meta));
                    }
                }
                (Some(old), None) if on_node.placement == Placement::Run => {
                    if self.is_available(old) {
                        candidates.push(*node)
                    } else {
                        unavailable_nodes.push(*node)
                    }
                }
                (Some(old), None) if self.is_available(old) => irreplaceable.push(old),
                (Some(old), None) => outcome.add(Operation::delete_pod(&old.meta)),
                (None, _) => {}
            }
        }

        // Old pods on nodes that accept no new one stay while too few other pods are available.
        irreplaceable.truncate(usize::try_from(available_surplus).unwrap_or_default());
        for pod in irreplaceable {
            outcome.add(Operation::delete_pod(&pod.meta));
        }

        let count = usize::try_from(surge - starting).unwrap_or_default();
        let nodes = unavailable_nodes
            .into_iter()
            .chain(candidates.into_iter().take(count));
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
                if pod.is_some() {
                    status.number_misscheduled += 1;
                }
                continue;
            }

            status.desired_number_scheduled += 1;
            let Some(pod) = pod else { continue };
            status.current_number_scheduled += 1;

            if pod.is_ready() {
                status.number_ready += 1;
            }
            if self.is_available(pod) {
                status.number_available += 1;
            }
            if self.is_updated(pod) {
                status.updated_number_scheduled += 1;
            }
        }

        status.number_unavailable = status.desired_number_scheduled - status.number_available;
        status
    }
}
