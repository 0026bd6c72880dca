//! Reconciles a StatefulSet, by the rules of kube-controller-manager (pkg/controller/statefulset): missing
//! pods come first, then surplus ones, then updates. Unless the set is parallel, each pod waits for the ones
//! before it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::pods::{self, LABEL_REVISION};
use crate::hash::revision_hash;
use crate::history::{self, CurrentRevision, History};
use crate::kind::{Kind, POD};
use crate::object::count::{self, Rounding};
use crate::object::pod::{Phase, PodView};
use crate::object::revision::Revision;
use crate::object::stateful_set::{StatefulSet, Status};
use crate::object::status::difference;
use crate::operation::{Operation, Outcome};
use crate::view::View;

const LABEL_HASH: &str = "controller.kubernetes.io/hash";

type Pods<'a> = BTreeMap<i32, &'a PodView>;

pub(crate) fn plan(view: &View, set: &StatefulSet, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let controller = set.controller();
    let is_member = |pod: &PodView| set.ordinal(&pod.meta.key.name).is_some();
    let (claimed, operations) = controller.claim_eligible(POD, &view.pods, &is_member);
    outcome.operations = operations;

    let pods: Pods<'_> = claimed
        .into_iter()
        .filter_map(|pod| set.ordinal(&pod.meta.key.name).map(|ordinal| (ordinal, pod)))
        .collect();

    let history = History::of(&controller, &view.revisions, &mut outcome);
    let collisions = set.status.collision_count.unwrap_or_default();
    let hash = revision_hash(&history::hashed_data(&set.spec.template), collisions);
    let mut labels = set.spec.template.labels();
    labels.insert(LABEL_HASH.to_string(), hash.clone());
    let name = format!("{}-{hash}", set.meta.key.name);

    let update = match history.current(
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
            let status = serde_json::json!({"collisionCount": collisions.saturating_add(1)});
            outcome.add(Operation::status(Kind::StatefulSet, &set.meta, status));
            return outcome;
        }
    };

    let current = history.named(&set.status.current_revision).unwrap_or(update);
    let members: Vec<&PodView> = pods.values().copied().collect();
    let status = status(set, &members, current, update, now);
    if let Some(patch) = difference(&set.status, &status) {
        outcome.add(Operation::status(Kind::StatefulSet, &set.meta, patch));
    }

    if !set.meta.is_terminating {
        let rollout = Rollout {
            view,
            set,
            pods: &pods,
            current,
            update,
            now,
        };
        rollout.reconcile(&mut outcome);
    }

    let mut used: BTreeSet<&str> = members.iter().filter_map(|pod| revision_of(pod)).collect();
    used.insert(&current.meta.key.name);
    used.insert(&update.meta.key.name);
    history.truncate(set.spec.revision_history_limit, &used, LABEL_HASH, &mut outcome);

    outcome.requeue_when_available(&members, set.spec.min_ready_seconds, now);
    outcome
}

fn revision_of(pod: &PodView) -> Option<&str> {
    pod.meta.labels.get(LABEL_REVISION).map(String::as_str)
}

fn is_running(pod: &PodView) -> bool {
    pod.phase == Phase::Running && pod.is_ready()
}

struct Rollout<'a> {
    view: &'a View,
    set: &'a StatefulSet,
    pods: &'a Pods<'a>,
    current: &'a Revision,
    update: &'a Revision,
    now: Timestamp,
}

impl Rollout<'_> {
    fn reconcile(&self, outcome: &mut Outcome) {
        let is_done = self.create_missing(outcome) && self.scale_down(outcome);
        if is_done && !self.set.spec.updates_on_delete() {
            self.update(outcome);
        }
    }

    fn is_available(&self, pod: &PodView) -> bool {
        is_running(pod) && pod.is_available(self.set.spec.min_ready_seconds, self.now)
    }

    fn is_unavailable(&self, pod: &PodView) -> bool {
        pod.meta.is_terminating || !self.is_available(pod)
    }

    /// Creates missing pods, and replaces terminated ones. Returns false while later steps have to wait.
    fn create_missing(&self, outcome: &mut Outcome) -> bool {
        let is_parallel = self.set.spec.is_parallel();
        let mut is_complete = true;
        for ordinal in self.ordinals_to_check() {
            let is_healthy = match self.pods.get(&ordinal) {
                None => {
                    pods::create(self.view, self.set, ordinal, self.revision(ordinal), outcome);
                    false
                }
                Some(pod) if pod.is_finished() => {
                    if !pod.meta.is_terminating {
                        let retry_at = self
                            .view
                            .pod_failures
                            .retry_at(&self.set.meta, Some(&pod.meta.key.name));
                        match retry_at {
                            Some(at) if at > self.now => outcome.requeue_at(at),
                            _ => pods::delete(self.set, &pod.meta, outcome),
                        }
                    }
                    false
                }
                Some(pod) => {
                    if pod.phase == Phase::Pending {
                        pods::create_claims(self.view, self.set, ordinal, outcome);
                    }
                    pods::update_claim_owners(self.view, self.set, ordinal, &pod.meta, outcome);
                    pods::restore_labels(ordinal, &pod.meta, outcome);
                    !self.is_unavailable(pod)
                }
            };

            is_complete &= is_healthy;
            if !is_healthy && !is_parallel {
                return false;
            }
        }

        is_complete || is_parallel
    }

    /// The ordinals of the existing pods, and of as many missing ones as one plan may create. `replicas` can
    /// be 2^31.
    fn ordinals_to_check(&self) -> BTreeSet<i32> {
        let spec = &self.set.spec;
        let claim_bytes = spec
            .volume_claim_templates
            .iter()
            .map(|claim| claim.to_string().len())
            .sum();
        let burst = self
            .current
            .template
            .burst(claim_bytes)
            .min(self.update.template.burst(claim_bytes));

        let missing = spec.ordinals().filter(|ordinal| !self.pods.contains_key(ordinal));
        let existing = self.pods.range(spec.ordinals()).map(|(ordinal, _)| *ordinal);
        missing.take(burst).chain(existing).collect()
    }

    /// The revision for a new pod: the old one below the partition.
    fn revision(&self, ordinal: i32) -> &Revision {
        let is_old = !self.set.spec.updates_on_delete() && ordinal < self.set.spec.partition();
        if is_old { self.current } else { self.update }
    }

    /// Deletes pods beyond `replicas`, highest ordinal first. Returns false while an update has to wait.
    fn scale_down(&self, outcome: &mut Outcome) -> bool {
        let desired = self.set.spec.ordinals();
        let surplus: Vec<_> = self
            .pods
            .iter()
            .filter(|(ordinal, _)| !desired.contains(ordinal))
            .collect();
        for (ordinal, pod) in &surplus {
            pods::update_claim_owners(self.view, self.set, **ordinal, &pod.meta, outcome);
        }

        let first_unavailable = surplus
            .iter()
            .find(|(_, pod)| !self.is_available(pod))
            .map(|(ordinal, _)| **ordinal);

        for (ordinal, pod) in surplus.iter().rev() {
            let is_parallel = self.set.spec.is_parallel();
            if pod.meta.is_terminating {
                if !is_parallel {
                    return false;
                }
                continue;
            }

            if !is_parallel && !self.is_available(pod) && first_unavailable != Some(**ordinal) {
                return false;
            }

            pods::delete(self.set, &pod.meta, outcome);
            if !is_parallel {
                return false;
            }
        }
        true
    }

    /// Deletes pods of an old template, highest ordinal first, up to `maxUnavailable`. Kubernetes 1.36 drops
    /// that field by default (`MaxUnavailableStatefulSet`), but users of earlier releases may rely on it.
    fn update(&self, outcome: &mut Outcome) {
        let spec = &self.set.spec;
        let max_unavailable = match &spec.update_strategy.rolling_update.max_unavailable {
            Some(limit) => limit.of(spec.replicas, Rounding::Down).max(1),
            None => 1,
        };

        let pods = self.pods.range(spec.ordinals());
        let mut unavailable = spec.replicas - count::from_len(pods.clone().count());
        if max_unavailable > 1 {
            unavailable += count::from_len(pods.clone().filter(|(_, pod)| self.is_unavailable(pod)).count());
        }

        for (_, pod) in pods.rev().filter(|(ordinal, _)| **ordinal >= spec.partition()) {
            if unavailable >= max_unavailable {
                return;
            }

            let is_old = revision_of(pod) != Some(&self.update.meta.key.name);
            if is_old && !pod.meta.is_terminating {
                pods::delete(self.set, &pod.meta, outcome);
                unavailable += 1;
            } else if max_unavailable == 1 && self.is_unavailable(pod) {
                return;
            }
        }
    }
}

fn count_with_revision(pods: &[&PodView], revision: &Revision) -> i32 {
    count::of_pods(pods, &|pod| {
        !pod.meta.is_terminating && revision_of(pod) == Some(&revision.meta.key.name)
    })
}

fn status(
    set: &StatefulSet,
    pods: &[&PodView],
    current: &Revision,
    update: &Revision,
    now: Timestamp,
) -> Status {
    let mut status = Status {
        observed_generation: set.meta.generation,
        replicas: count::from_len(pods.len()),
        ready_replicas: count::of_pods(pods, &is_running),
        available_replicas: count::of_pods(pods, &|pod| {
            is_running(pod) && pod.is_available(set.spec.min_ready_seconds, now)
        }),
        current_replicas: count_with_revision(pods, current),
        updated_replicas: count_with_revision(pods, update),
        current_revision: current.meta.key.name.clone(),
        update_revision: update.meta.key.name.clone(),
        collision_count: Some(set.status.collision_count.unwrap_or_default()),
        conditions: set.status.conditions.clone(),
    };

    let replicas = set.spec.replicas;
    let is_complete = status.updated_replicas == replicas
        && status.ready_replicas == replicas
        && status.replicas == replicas;
    if is_complete && !set.spec.updates_on_delete() {
        status.current_replicas = status.updated_replicas;
        status.current_revision.clone_from(&status.update_revision);
    }

    status
}
