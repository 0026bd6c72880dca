//! Creates and deletes pods to reach the desired number, and counts them in the status.

use jiff::Timestamp;

use super::ranking::pods_to_delete;
use crate::kind::{Key, Kind, POD};
use crate::object::count;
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
    let is_eligible = |pod: &PodView| pod.is_active() || pod.meta.owner.is_some();
    let (claimed, operations) = set.controller().claim_eligible(POD, &view.pods, &is_eligible);
    outcome.operations = operations;
    let active: Vec<&PodView> = claimed.iter().copied().filter(|pod| pod.is_active()).collect();

    // A creation failure is irrelevant once enough pods exist, for example after a scale-down.
    let create_failure = if active.len() < desired_pods(set) {
        view.create_failures.get(&Key {
            kind: set.spec.kind,
            object: set.meta.key.to_value(),
        })
    } else {
        None
    };
    let desired = Status {
        terminating_replicas: terminating_replicas(set, &claimed),
        ..desired_status(set, &active, create_failure.map(String::as_str), now)
    };
    if let Some(patch) = difference(&set.status, &desired) {
        outcome.add(Operation::status(set.spec.kind, &set.meta, patch));
    }

    // The status is written first, because it reports why pods cannot be created.
    if !set.meta.is_terminating {
        scale(view, set, &active, now, &mut outcome);
    }

    outcome.requeue_when_available(&active, set.spec.min_ready_seconds, now);
    outcome
}

fn terminating_replicas(set: &ReplicaSet, pods: &[&PodView]) -> Option<i32> {
    if set.spec.kind != Kind::ReplicaSet {
        return None;
    }
    Some(count::of_pods(pods, &PodView::is_stopping))
}

fn desired_pods(set: &ReplicaSet) -> usize {
    usize::try_from(set.spec.replicas).unwrap_or_default()
}

fn scale(view: &View, set: &ReplicaSet, active: &[&PodView], now: Timestamp, outcome: &mut Outcome) {
    let desired = desired_pods(set);
    if active.len() < desired {
        let burst = match view.pod_failures.retry_at(&set.meta, None) {
            Some(at) if at > now => {
                outcome.requeue_at(at);
                return;
            }
            // After failures, create one pod at a time, so that another failure stops the rest.
            Some(_) => 1,
            None => set.spec.template.burst(0),
        };

        let pod = new_pod(set);
        let missing = (desired - active.len()).min(burst);
        for _ in 0..missing {
            outcome.add(Operation::create_pod(pod.clone()));
        }
    } else if active.len() > desired {
        let surplus = (active.len() - desired).min(BURST);
        let related = related_pods(view, set);
        for pod in pods_to_delete(active.to_vec(), &related, surplus, now) {
            outcome.add(Operation::delete_pod(&pod.meta));
        }
    }
}

fn new_pod(set: &ReplicaSet) -> serde_json::Value {
    let mut pod = set
        .spec
        .template
        .pod(&set.meta.key.namespace, set.controller().reference());
    pod.set_name_prefix(&set.meta.key.name);
    pod.into_value()
}

/// The active pods of all ReplicaSets of the same owner.
fn related_pods<'a>(view: &'a View, set: &ReplicaSet) -> Vec<&'a PodView> {
    let sets: Vec<&str> = match &set.meta.owner {
        Some(owner) => view
            .replica_sets
            .owned_by(&owner.uid)
            .map(|set| set.meta.uid.as_str())
            .collect(),
        None => vec![&set.meta.uid],
    };

    sets.into_iter()
        .flat_map(|uid| view.pods.owned_by(uid))
        .filter(|pod| pod.is_active())
        .collect()
}

fn desired_status(
    set: &ReplicaSet,
    active: &[&PodView],
    create_failure: Option<&str>,
    now: Timestamp,
) -> Status {
    let labels = set.spec.template.labels();
    let mut conditions = set.status.conditions.clone();
    match create_failure {
        Some(create_failure) => {
            let failure = Condition::new(REPLICA_FAILURE, true, "FailedCreate", create_failure, now);
            status::set(&mut conditions, failure);
        }
        None => status::remove(&mut conditions, REPLICA_FAILURE),
    }

    Status {
        replicas: count::from_len(active.len()),
        fully_labeled_replicas: count::of_pods(active, &|pod| {
            labels
                .iter()
                .all(|(name, value)| pod.meta.labels.get(name) == Some(value))
        }),
        ready_replicas: count::of_pods(active, &PodView::is_ready),
        available_replicas: count::of_pods(active, &|pod| pod.is_available(set.spec.min_ready_seconds, now)),
        terminating_replicas: None,
        observed_generation: set.meta.generation,
        conditions,
    }
}
