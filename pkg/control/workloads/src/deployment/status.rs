//! The status of a Deployment: the progress of its rollout.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use svcnet_model::read::condition::ConditionStatus;

use super::desired;
use super::plan::Sets;
use crate::kind::Kind;
use crate::object::count;
use crate::object::deployment::{Deployment, Status};
use crate::object::replica_set::ReplicaSet;
use crate::object::status::{self, Condition, difference};
use crate::operation::{Operation, Outcome};

const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const REPLICA_FAILURE: &str = "ReplicaFailure";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
const PAUSED: &str = "DeploymentPaused";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";

/// The number of terminating pods. It is `None` while a ReplicaSet has a status from an earlier release,
/// which lacks the count.
fn terminating_replicas(sets: &Sets<'_>) -> Option<i32> {
    let counts: Option<Vec<i32>> = sets
        .all()
        .filter(|set| set.status.observed_generation != 0)
        .map(|set| set.status.terminating_replicas)
        .collect();
    counts.map(count::sum)
}

fn sum(sets: &Sets<'_>, field: fn(&ReplicaSet) -> i32) -> i32 {
    count::sum(sets.all().map(field))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncMode {
    Rollout,
    /// The Deployment is only scaled, paused or terminating, so no progress deadline applies.
    Scaling,
}

/// Collects the changes to a Deployment's conditions during one reconciliation.
pub(super) struct Progress<'a> {
    deployment: &'a Deployment,
    conditions: Vec<Condition>,
    collision_count: Option<i32>,
    /// The ReplicaSet that the plan creates.
    created: Option<String>,
    now: Timestamp,
}

impl<'a> Progress<'a> {
    pub(super) fn new(deployment: &'a Deployment, now: Timestamp) -> Self {
        let mut progress = Self {
            deployment,
            conditions: deployment.status.conditions.clone(),
            collision_count: deployment.status.collision_count,
            created: None,
            now,
        };
        if !deployment.meta.is_terminating {
            progress.check_pause();
        }
        progress
    }

    /// A paused rollout makes no progress, which is not a failure.
    fn check_pause(&mut self) {
        let reason = status::find(&self.conditions, PROGRESSING).map(|condition| condition.reason.as_str());
        if self.deployment.spec.progress_deadline_seconds().is_none() || reason == Some(TIMED_OUT) {
            return;
        }

        let is_paused = reason == Some(PAUSED);
        match (self.deployment.spec.paused, is_paused) {
            (true, false) => self.set(
                ConditionStatus::Unknown,
                PAUSED,
                "Deployment is paused".to_string(),
            ),
            (false, true) => self.set(
                ConditionStatus::Unknown,
                "DeploymentResumed",
                "Deployment is resumed".to_string(),
            ),
            _ => {}
        }
    }

    fn set(&mut self, status: ConditionStatus, reason: &str, message: String) {
        let condition = self.condition(status, reason, message);
        status::set(&mut self.conditions, condition);
    }

    fn condition(&self, status: ConditionStatus, reason: &str, message: String) -> Condition {
        Condition {
            status: status.as_str().to_string(),
            last_update_time: Some(Time(self.now)),
            ..Condition::new(PROGRESSING, true, reason, message, self.now)
        }
    }

    pub(super) fn record_created(&mut self, name: &str) {
        self.created = Some(name.to_string());
        if self.deployment.spec.progress_deadline_seconds().is_some() {
            let message = format!("Created new replica set \"{name}\"");
            self.set(ConditionStatus::True, "NewReplicaSetCreated", message);
        }
    }

    /// Reports why the last creation failed. It is a separate write, because the next failure aborts the plan.
    pub(super) fn write_create_failure(&self, name: &str, error: &str, outcome: &mut Outcome) {
        let deployment = self.deployment;
        if deployment.spec.progress_deadline_seconds().is_none() {
            return;
        }

        let message = format!("Failed to create new replica set \"{name}\": {error}");
        let failure = self.condition(ConditionStatus::False, "ReplicaSetCreateError", message);
        let mut new = deployment.status.clone();
        status::set(&mut new.conditions, failure);
        if let Some(patch) = difference(&deployment.status, &new) {
            outcome.add(Operation::status(Kind::Deployment, &deployment.meta, patch));
        }
    }

    pub(super) fn record_found(&mut self, name: &str) {
        let is_known = status::find(&self.conditions, PROGRESSING).is_some();
        if self.deployment.spec.progress_deadline_seconds().is_some() && !is_known {
            let message = format!("Found new replica set \"{name}\"");
            self.set(ConditionStatus::True, "FoundNewReplicaSet", message);
        }
    }

    /// Records a name collision, so that the next name has another hash.
    pub(super) fn record_collision(&mut self) {
        self.collision_count = Some(self.collision_count.unwrap_or_default().saturating_add(1));
    }

    /// Adds the status update to the plan.
    pub(super) fn write(mut self, sets: &Sets<'_>, mode: SyncMode, outcome: &mut Outcome) {
        let deployment = self.deployment;
        let mut new = self.count_replicas(sets);

        if mode == SyncMode::Rollout {
            self.conditions = std::mem::take(&mut new.conditions);
            self.evaluate(&new, sets);
            self.report_failures(sets);
            new.conditions = std::mem::take(&mut self.conditions);
            if let Some(at) = deadline(deployment, &new) {
                outcome.requeue_at(at);
            }
        }

        if let Some(patch) = difference(&deployment.status, &new) {
            outcome.add(Operation::status(Kind::Deployment, &deployment.meta, patch));
        }
    }

    fn count_replicas(&mut self, sets: &Sets<'_>) -> Status {
        let available = sum(sets, |set| set.status.available_replicas);
        let spec = &self.deployment.spec;
        let has_minimum = available >= spec.replicas - desired::limits(spec).max_unavailable;

        let (reason, message) = if has_minimum {
            ("MinimumReplicasAvailable", "Deployment has minimum availability.")
        } else {
            (
                "MinimumReplicasUnavailable",
                "Deployment does not have minimum availability.",
            )
        };
        let condition = Condition {
            last_update_time: Some(Time(self.now)),
            ..Condition::new(AVAILABLE, has_minimum, reason, message, self.now)
        };
        status::set(&mut self.conditions, condition);

        Status {
            observed_generation: self.deployment.meta.generation,
            replicas: sum(sets, |set| set.status.replicas),
            updated_replicas: sets.new.map_or(0, |new| new.status.replicas),
            ready_replicas: sum(sets, |set| set.status.ready_replicas),
            available_replicas: available,
            unavailable_replicas: sum(sets, |set| set.spec.replicas)
                .saturating_sub(available)
                .max(0),
            terminating_replicas: terminating_replicas(sets),
            conditions: std::mem::take(&mut self.conditions),
            collision_count: self.collision_count,
        }
    }

    fn evaluate(&mut self, new: &Status, sets: &Sets<'_>) {
        let deployment = self.deployment;
        let Some(deadline) = deployment.spec.progress_deadline_seconds() else {
            status::remove(&mut self.conditions, PROGRESSING);
            return;
        };

        let current = status::find(&self.conditions, PROGRESSING).cloned();
        let reason = current.as_ref().map(|condition| condition.reason.as_str());
        if new.replicas == new.updated_replicas && reason == Some(NEW_SET_AVAILABLE) {
            return;
        }

        let set = sets.new.map(|set| &set.meta.key.name).or(self.created.as_ref());
        let subject = match set {
            Some(name) => format!("ReplicaSet \"{name}\""),
            None => format!("Deployment \"{}\"", deployment.meta.key.name),
        };

        if is_complete(deployment, new) {
            self.set(
                ConditionStatus::True,
                NEW_SET_AVAILABLE,
                format!("{subject} has successfully progressed."),
            );
        } else if has_progressed(&deployment.status, new) {
            let mut condition = self.condition(
                ConditionStatus::True,
                "ReplicaSetUpdated",
                format!("{subject} is progressing."),
            );
            // Any progress restarts the deadline.
            if let Some(current) = current
                && current.is_true()
            {
                condition.last_transition_time = current.last_transition_time;
            }
            status::remove(&mut self.conditions, PROGRESSING);
            self.conditions.push(condition);
        } else if let Some(current) = current
            && current.reason != NEW_SET_AVAILABLE
            && current.reason != TIMED_OUT
            && last_progress(&current)
                .saturating_add(seconds(deadline))
                .is_ok_and(|end| end < self.now)
        {
            self.set(
                ConditionStatus::False,
                TIMED_OUT,
                format!("{subject} has timed out progressing."),
            );
        }
    }

    /// Copies the failure of a ReplicaSet that cannot create pods, preferring the newest one.
    fn report_failures(&mut self, sets: &Sets<'_>) {
        let failure = sets
            .new
            .iter()
            .chain(&sets.old)
            .find_map(|set| status::find(&set.status.conditions, REPLICA_FAILURE));
        let Some(failure) = failure else {
            status::remove(&mut self.conditions, REPLICA_FAILURE);
            return;
        };

        let condition = Condition {
            last_update_time: failure.last_transition_time.clone(),
            ..failure.clone()
        };
        status::set(&mut self.conditions, condition);
    }
}

pub(super) fn is_complete(deployment: &Deployment, status: &Status) -> bool {
    let replicas = deployment.spec.replicas;
    status.updated_replicas == replicas
        && status.replicas == replicas
        && status.available_replicas == replicas
        && status.observed_generation >= deployment.meta.generation
}

fn has_progressed(old: &Status, new: &Status) -> bool {
    new.updated_replicas > old.updated_replicas
        || outdated_replicas(new) < outdated_replicas(old)
        || new.ready_replicas > old.ready_replicas
        || new.available_replicas > old.available_replicas
}

fn outdated_replicas(status: &Status) -> i32 {
    status.replicas.saturating_sub(status.updated_replicas)
}

/// The progress deadline: when the rollout fails unless it progresses.
fn deadline(deployment: &Deployment, status: &Status) -> Option<Timestamp> {
    let deadline = deployment.spec.progress_deadline_seconds()?;
    let current = status::find(&status.conditions, PROGRESSING)?;
    if is_complete(deployment, status) || [NEW_SET_AVAILABLE, TIMED_OUT].contains(&current.reason.as_str()) {
        return None;
    }

    last_progress(current).saturating_add(seconds(deadline + 1)).ok()
}

fn last_progress(condition: &Condition) -> Timestamp {
    condition
        .last_update_time
        .as_ref()
        .map(|time| time.0)
        .unwrap_or_default()
}

fn seconds(count: i32) -> SignedDuration {
    SignedDuration::from_secs(i64::from(count))
}
