//! Reconciles a Deployment: plans the writes to its ReplicaSets and its status.

use std::cmp::Reverse;

use jiff::Timestamp;
use serde_json::json;
use svcnet_model::read::workload::set_match_label;
use svcnet_model::types::ObjectKey;

use super::annotations::{self, REVISION, desired_replicas, max_replicas, revision};
use super::desired::{self, Size};
use super::status::{self, Progress, SyncMode};
use crate::hash::name_hash;
use crate::kind::{Key, Kind};
use crate::object::deployment::{Deployment, LABEL_HASH};
use crate::object::replica_set::ReplicaSet;
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// The maximum length of a DNS subdomain.
const NAME_BYTES_MAX: usize = 253;

/// The ReplicaSets of a Deployment.
pub(super) struct Sets<'a> {
    /// The ReplicaSet with the Deployment's current template.
    pub(super) new: Option<&'a ReplicaSet>,
    /// The other ReplicaSets, oldest first.
    pub(super) old: Vec<&'a ReplicaSet>,
}

impl<'a> Sets<'a> {
    fn of(deployment: &Deployment, mut sets: Vec<&'a ReplicaSet>) -> Self {
        sets.sort_by_key(|set| (set.meta.created, &set.meta.key.name));
        let new = sets
            .iter()
            .position(|set| has_template_of(set, deployment))
            .map(|index| sets.remove(index));
        Self { new, old: sets }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &'a ReplicaSet> {
        self.old.iter().copied().chain(self.new)
    }

    fn next_revision(&self) -> i64 {
        let last = self.old.iter().map(|set| revision(set)).max();
        last.unwrap_or_default().saturating_add(1)
    }

    /// The ReplicaSets that should have pods, newest last.
    fn active(&self) -> Vec<&'a ReplicaSet> {
        let mut active: Vec<_> = self.all().filter(|set| set.spec.replicas > 0).collect();
        active.sort_by_key(|set| (set.meta.created, &set.meta.key.name));
        active
    }
}

fn has_template_of(set: &ReplicaSet, deployment: &Deployment) -> bool {
    let template = &set.spec.template;
    match template.labels().get(LABEL_HASH) {
        Some(hash) => deployment.spec.template.with_label(LABEL_HASH, hash) == *template,
        None => deployment.spec.template == *template,
    }
}

fn size(set: &ReplicaSet) -> Size {
    Size {
        replicas: set.spec.replicas,
        available: set.status.available_replicas,
        total_max: max_replicas(set),
    }
}

fn sizes(sets: &[&ReplicaSet]) -> Vec<Size> {
    sets.iter().map(|set| size(set)).collect()
}

pub(crate) fn plan(view: &View, deployment: &Deployment, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let (sets, operations) = deployment
        .controller()
        .claim(Kind::ReplicaSet.resource(), &view.replica_sets);

    // Without the size and template of each ReplicaSet, no step is safe.
    if sets.iter().any(|set| set.meta.undecodable.is_some()) {
        return outcome;
    }

    outcome.operations = operations;
    let sets = Sets::of(deployment, sets);

    let mut progress = Progress::new(deployment, now);
    if deployment.meta.is_terminating {
        progress.write(&sets, SyncMode::Scaling, &mut outcome);
        return outcome;
    }

    if !sync_revision(deployment, &sets, &mut progress, &mut outcome) {
        return outcome;
    }

    let spec = &deployment.spec;
    let active = sets.active();
    let is_scaled = active
        .iter()
        .any(|set| desired_replicas(set).is_some_and(|desired| desired != spec.replicas));
    let is_scalable = active.len() == 1 || !spec.recreates();
    if spec.paused || (is_scaled && is_scalable) {
        scale(deployment, &sets, &active, &mut outcome);
        if spec.paused {
            prune_history(deployment, &sets, &mut outcome);
        }
        progress.write(&sets, SyncMode::Scaling, &mut outcome);
        return outcome;
    }

    let before = outcome.operations.len();
    if spec.recreates() {
        recreate(view, deployment, &sets, &mut progress, &mut outcome);
    } else if let Some(new) = sets.new {
        rolling_update(view, deployment, new, &sets.old, &mut outcome);
    } else {
        create(view, deployment, &sets, &mut progress, &mut outcome);
    }

    if outcome.operations.len() == before && status::is_complete(deployment, &deployment.status) {
        prune_history(deployment, &sets, &mut outcome);
    }
    progress.write(&sets, SyncMode::Rollout, &mut outcome);
    outcome
}

/// Copies annotations to the newest ReplicaSet and its revision to the Deployment. Returns false if the
/// ReplicaSet has to be written first.
fn sync_revision(
    deployment: &Deployment,
    sets: &Sets<'_>,
    progress: &mut Progress<'_>,
    outcome: &mut Outcome,
) -> bool {
    let Some(new) = sets.new else { return true };

    let next = sets.next_revision();
    let changed = annotations::changes(deployment, Some(&new.meta), next);
    if !changed.is_empty() || new.spec.min_ready_seconds != deployment.spec.min_ready_seconds {
        let patch = json!({
            "metadata": {"annotations": changed},
            "spec": {"minReadySeconds": deployment.spec.min_ready_seconds},
        });
        outcome.add(Operation::patch(Kind::ReplicaSet.resource(), &new.meta, patch));
        return false;
    }

    let revision = new.meta.annotation(REVISION);
    if deployment.meta.annotation(REVISION) != revision {
        let changed = json!({REVISION: revision});
        outcome.add(Operation::annotate_through_status(
            Kind::Deployment,
            &deployment.meta,
            changed,
        ));
    }

    progress.record_found(&new.meta.key.name);
    true
}

/// Creates the ReplicaSet of a new template.
fn create(
    view: &View,
    deployment: &Deployment,
    sets: &Sets<'_>,
    progress: &mut Progress<'_>,
    outcome: &mut Outcome,
) {
    let spec = &deployment.spec;
    let meta = &deployment.meta;

    let hash = name_hash(spec.template.text(), deployment.status.collision_count);
    let prefix = meta.key.name.get(..NAME_BYTES_MAX - hash.len() - 1);
    let name = format!(
        "{}-{hash}",
        prefix.unwrap_or(&meta.key.name).trim_end_matches('.')
    );
    if view
        .replica_sets
        .get(&ObjectKey::new(&meta.key.namespace, &name))
        .is_some()
    {
        // The name is taken by a ReplicaSet with another template or owner.
        progress.record_collision();
        return;
    }

    let template = spec.template.with_label(LABEL_HASH, &hash);
    let mut selector = spec.raw_selector();
    set_match_label(&mut selector, LABEL_HASH, &hash);

    let replicas = if !spec.recreates() && awaits_deletions(view, &sets.old) {
        0
    } else {
        desired::scale_up(spec, Size::default(), &sizes(&sets.old))
    };
    let revision = sets.next_revision();
    let mut annotations = annotations::changes(deployment, None, revision);
    annotations.extend(annotations::sizes(deployment));

    let object = json!({
        "metadata": {
            "name": name,
            "namespace": meta.key.namespace,
            "labels": template.labels(),
            "annotations": annotations,
            "ownerReferences": [deployment.controller().reference()],
        },
        "spec": {
            "replicas": replicas,
            "minReadySeconds": spec.min_ready_seconds,
            "selector": selector,
            "template": template.value(),
        },
    });

    if let Some(error) = view.create_failures.get(&Key::new(Kind::Deployment, &meta.key)) {
        progress.write_create_failure(&name, error, outcome);
    }
    outcome.add(Operation::create(Kind::ReplicaSet, object));
    if replicas > 0 {
        outcome.add(scaling_event(&name, 0, replicas));
    }
    progress.record_created(&name);
}

/// One step of a rolling update: first the new ReplicaSet grows, then the old ones shrink.
fn rolling_update(
    view: &View,
    deployment: &Deployment,
    new: &ReplicaSet,
    old: &[&ReplicaSet],
    outcome: &mut Outcome,
) {
    let spec = &deployment.spec;
    let old_sizes = sizes(old);

    let scaled_up = desired::scale_up(spec, size(new), &old_sizes);
    if scaled_up > new.spec.replicas && awaits_deletions(view, old) {
        return;
    }
    if scaled_up != new.spec.replicas {
        resize(deployment, new, scaled_up, outcome);
        return;
    }

    for (set, replicas) in old.iter().zip(desired::scale_down(spec, size(new), &old_sizes)) {
        if replicas != set.spec.replicas {
            resize(deployment, set, replicas, outcome);
        }
    }
}

/// Whether an old ReplicaSet may be about to delete surplus pods. Until then, a new pod could exceed
/// `maxSurge`.
///
/// A terminating or blocked ReplicaSet may never delete them. The rollout then continues by the sizes alone,
/// as it always does in Kubernetes (`NewRSNewReplicas`).
fn awaits_deletions(view: &View, old: &[&ReplicaSet]) -> bool {
    old.iter().any(|set| {
        let is_status_stale = set.status.observed_generation < set.meta.generation;
        (is_status_stale || set.status.replicas > set.spec.replicas)
            && !set.meta.is_terminating
            && !view
                .blocked_sets
                .contains(&Key::new(Kind::ReplicaSet, &set.meta.key))
    })
}

/// The `Recreate` strategy: new pods start once the old ones have terminated.
fn recreate(
    view: &View,
    deployment: &Deployment,
    sets: &Sets<'_>,
    progress: &mut Progress<'_>,
    outcome: &mut Outcome,
) {
    let mut has_old_pods = false;
    for set in &sets.old {
        if set.spec.replicas > 0 {
            resize(deployment, set, 0, outcome);
            has_old_pods = true;
        }
        has_old_pods |= set.status.replicas > 0;
        has_old_pods |= view.pods.owned_by(&set.meta.uid).any(|pod| !pod.is_finished());
    }

    if has_old_pods {
        return;
    }

    match sets.new {
        Some(new) if new.spec.replicas != deployment.spec.replicas => {
            resize(deployment, new, deployment.spec.replicas, outcome);
        }
        Some(_) => {}
        None => create(view, deployment, sets, progress, outcome),
    }
}

/// Applies a change of `spec.replicas`.
fn scale(deployment: &Deployment, sets: &Sets<'_>, active: &[&ReplicaSet], outcome: &mut Outcome) {
    let spec = &deployment.spec;
    let latest = sets.new.or(sets.old.last().copied());
    let only = match active {
        [] => latest,
        [only] => Some(*only),
        _ => None,
    };

    if let Some(set) = only {
        // A change of `maxSurge` alone is recorded with the next resize.
        if set.spec.replicas != spec.replicas || desired_replicas(set) != Some(spec.replicas) {
            resize(deployment, set, spec.replicas, outcome);
        }
        return;
    }

    let is_saturated = sets.new.is_some_and(|new| {
        desired_replicas(new) == Some(spec.replicas)
            && new.spec.replicas == spec.replicas
            && new.status.available_replicas == spec.replicas
    });
    if is_saturated {
        for set in &sets.old {
            if set.spec.replicas > 0 {
                resize(deployment, set, 0, outcome);
            }
        }
    } else if !spec.recreates() {
        let scaled = desired::scale_proportionally(spec, &sizes(active), deployment.status.replicas);
        for (set, replicas) in active.iter().zip(scaled) {
            resize(deployment, set, replicas, outcome);
        }
    }
}

/// Writes the size of a ReplicaSet and its size annotations, if they differ.
fn resize(deployment: &Deployment, set: &ReplicaSet, replicas: i32, outcome: &mut Outcome) {
    let before = set.spec.replicas;
    let mut recorded = annotations::sizes(deployment);
    recorded.retain(|name, value| set.meta.annotation(name) != value.as_str());
    if before == replicas && recorded.is_empty() {
        return;
    }

    let patch = json!({"metadata": {"annotations": recorded}, "spec": {"replicas": replicas}});
    outcome.add(Operation::patch(Kind::ReplicaSet.resource(), &set.meta, patch));
    if before != replicas {
        outcome.add(scaling_event(&set.meta.key.name, before, replicas));
    }
}

fn scaling_event(name: &str, before: i32, after: i32) -> Operation {
    let direction = if after > before { "up" } else { "down" };
    let message = format!("Scaled {direction} replica set {name} from {before} to {after}");
    Operation::normal("ScalingReplicaSet", message)
}

/// Deletes the ReplicaSets beyond `revisionHistoryLimit`.
fn prune_history(deployment: &Deployment, sets: &Sets<'_>, outcome: &mut Outcome) {
    let Some(limit) = deployment.spec.revision_history_limit() else {
        return;
    };

    let mut old: Vec<_> = sets.old.iter().filter(|set| !set.meta.is_terminating).collect();
    old.sort_by_key(|set| Reverse((revision(set), set.meta.created)));

    for set in old.into_iter().skip(limit) {
        let is_empty = set.spec.replicas == 0 && set.status.replicas == 0;
        if is_empty && set.status.observed_generation >= set.meta.generation {
            outcome.add(Operation::delete(Kind::ReplicaSet, &set.meta));
        }
    }
}
