//! The revision and size annotations that a Deployment sets on its ReplicaSets.

use serde_json::{Map, Value, json};

use super::desired;
use crate::object::deployment::Deployment;
use crate::object::meta::Meta;
use crate::object::replica_set::ReplicaSet;

pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations that are not copied from a Deployment to its ReplicaSets.
const NOT_COPIED: [&str; 7] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
    "deprecated.daemonset.template.generation",
];
/// The earliest revisions are dropped from a longer history.
const HISTORY_LENGTH_MAX: usize = 2000;

pub(super) fn revision(set: &ReplicaSet) -> i64 {
    set.meta.numeric_annotation(REVISION).unwrap_or_default()
}

/// The desired annotations of the newest ReplicaSet that differ from those of `existing`, which is `None` for
/// a new one.
pub(super) fn changes(deployment: &Deployment, existing: Option<&Meta>, revision: i64) -> Map<String, Value> {
    let mut changed = Map::new();
    for (name, value) in deployment.meta.annotations.iter() {
        let current = existing.and_then(|meta| meta.annotation(name));
        if !NOT_COPIED.contains(&name.as_str()) && current != Some(value) {
            changed.insert(name.clone(), json!(value));
        }
    }

    let previous = existing.and_then(|meta| meta.numeric_annotation(REVISION));
    if previous.is_none_or(|previous| previous < revision) {
        changed.insert(REVISION.to_string(), json!(revision.to_string()));
        // The Deployment was rolled back to this ReplicaSet.
        if let Some(previous) = previous {
            let history = existing
                .and_then(|meta| meta.annotation(REVISION_HISTORY))
                .filter(|history| !history.is_empty());
            changed.insert(
                REVISION_HISTORY.to_string(),
                json!(history_with(history, previous)),
            );
        }
    }
    changed
}

fn history_with(history: Option<&str>, revision: i64) -> String {
    let Some(mut history) = history else {
        return revision.to_string();
    };

    while history.len() + 20 > HISTORY_LENGTH_MAX
        && let Some((_, later)) = history.split_once(',')
    {
        history = later;
    }
    format!("{history},{revision}")
}

/// The annotations that distinguish a later change of `replicas` from a rollout.
pub(super) fn sizes(deployment: &Deployment) -> Map<String, Value> {
    let replicas = deployment.spec.replicas;
    let total_max = desired::total_max(&deployment.spec);
    Map::from_iter([
        (DESIRED_REPLICAS.to_string(), json!(replicas.to_string())),
        (MAX_REPLICAS.to_string(), json!(total_max.to_string())),
    ])
}

pub(super) fn desired_replicas(set: &ReplicaSet) -> Option<i32> {
    set.meta
        .numeric_annotation(DESIRED_REPLICAS)
        .and_then(|number| i32::try_from(number).ok())
}

pub(super) fn max_replicas(set: &ReplicaSet) -> Option<i32> {
    set.meta
        .numeric_annotation(MAX_REPLICAS)
        .and_then(|number| i32::try_from(number).ok())
}
