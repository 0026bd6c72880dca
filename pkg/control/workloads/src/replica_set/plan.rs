//! Creates and deletes pods to reach the desired number, and counts them in the status.

use jiff::Timestamp;
use serde_json::json;

use super::ranking::first_deleted;
use crate::kind::{Key, Kind, POD};
use crate::object::pod::PodView;
use crate::object::replica_set::{ReplicaSet, Status};
use crate::object::status::{self, Condition, difference};
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// Maximum number of pods that one plan deletes (`burstReplicas`).
const BURST: usize = 500;
const REPLICA_FAILURE: &str = "ReplicaFailure";

pub(crate) fn plan(view: &View, set: &ReplicaSet, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let (claimed, operations) = set.controller().claim(POD, &view.pods);
    outcome.operations = operations;
    let active: Vec<&PodView> = claimed.iter().copied().filter(|pod| pod.is_active()).collect();
    let refusal = view.refusals.get(&Key {
        kind: set.kind,
        object: set.meta.key.to_value(),
    });
    // A creation failure is irrelevant once enough pods exist, for example after a scale-down.
    let refusal = refusal.filter(|_| active.len() < desired_pods(set));
    let desired = Status {
        terminating_replicas: terminating(set, &claimed),
        ..desired_status(set, &active, refusal.map(String::as_str), now)
    };
    if let Some(patch) = difference(&set.status, &desired) {
        outcome.add(Operation::status(set.kind, &set.meta, patch));
    }
    // The status is written first, because it reports why pods cannot be created.
    if !set.meta.is_terminating {
        scale(view, set, &active, now, &mut outcome);
    }
    let next = active
        .iter()
        .filter_map(|pod| pod.available_at(set.spec.min_ready_seconds));
    if let Some(at) = next.filter(|at| *at > now).min() {
        outcome.again_at(at);
    }
    outcome
}

fn terminating(set: &ReplicaSet, pods: &[&PodView]) -> Option<i32> {
    if set.kind != Kind::ReplicaSet {
        return None;
    }
    let stopping = pods
        .iter()
        .filter(|pod| pod.meta.is_terminating && !pod.is_finished());
    Some(i32::try_from(stopping.count()).unwrap_or(i32::MAX))
}

fn desired_pods(set: &ReplicaSet) -> usize {
    usize::try_from(set.spec.replicas).unwrap_or_default()
}

fn scale(view: &View, set: &ReplicaSet, active: &[&PodView], now: Timestamp, outcome: &mut Outcome) {
    let desired = desired_pods(set);
    if active.len() < desired {
        let burst = match view.pod_failures.retry_at(&set.meta, "") {
            Some(at) if at > now => return outcome.again_at(at),
            // One at a time, so that the next failure stops the rest.
            Some(_) => 1,
            None => set.spec.template.burst(0),
        };
        let pod = new_pod(set);
        let missing = (desired - active.len()).min(burst);
        outcome
            .operations
            .extend((0..missing).map(|_| Operation::create_pod(pod.clone())));
    } else if active.len() > desired {
        let surplus = (active.len() - desired).min(BURST);
        let related = related(view, set);
        let deleted = first_deleted(active.to_vec(), &related, surplus, now);
        outcome
            .operations
            .extend(deleted.into_iter().map(|pod| Operation::delete_pod(&pod.meta)));
    }
}

fn new_pod(set: &ReplicaSet) -> serde_json::Value {
    let mut pod = set
        .spec
        .template
        .pod(&set.meta.key.namespace, set.controller().reference());
    pod["metadata"]["generateName"] = json!(format!("{}-", set.meta.key.name));
    pod
}

/// The active pods of all ReplicaSets of the same owner.
fn related<'a>(view: &'a View, set: &ReplicaSet) -> Vec<&'a PodView> {
    let sets: Vec<&str> = match &set.meta.owner {
        Some(owner) => {
            let sets = view.replica_sets.owned_by(&owner.uid);
            sets.map(|set| set.meta.uid.as_str()).collect()
        }
        None => vec![&set.meta.uid],
    };
    let pods = sets.into_iter().flat_map(|uid| view.pods.owned_by(uid));
    pods.filter(|pod| pod.is_active()).collect()
}

fn desired_status(set: &ReplicaSet, active: &[&PodView], refusal: Option<&str>, now: Timestamp) -> Status {
    let labels = set.spec.template.labels();
    let count = |counts: &dyn Fn(&PodView) -> bool| {
        let pods = active.iter().filter(|pod| counts(pod)).count();
        i32::try_from(pods).unwrap_or(i32::MAX)
    };
    let mut conditions = set.status.conditions.clone();
    match refusal {
        Some(refusal) => {
            let failure = Condition::new(REPLICA_FAILURE, true, "FailedCreate", refusal, now);
            status::set(&mut conditions, failure);
        }
        None => status::remove(&mut conditions, REPLICA_FAILURE),
    }
    Status {
        replicas: count(&|_| true),
        fully_labeled_replicas: count(&|pod| {
            labels
                .iter()
                .all(|(name, value)| pod.meta.labels.get(name) == Some(value))
        }),
        ready_replicas: count(&PodView::is_ready),
        available_replicas: count(&|pod| pod.is_available(set.spec.min_ready_seconds, now)),
        terminating_replicas: None,
        observed_generation: set.meta.generation,
        conditions,
    }
}
