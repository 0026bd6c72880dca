//! Reconciles a Job, by the rules of kube-controller-manager (pkg/controller/job).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::ObjectKey;

use super::backoff;
use super::pod_counts::{PodCounts, Stage};
use super::pods::{self, IndexAttempt, IndexFailures, has_finalizer, index_of, remove_finalizer};
use crate::kind::{Kind, POD};
use crate::object::count;
use crate::object::job::{COMPLETE, FAILED, FAILURE_TARGET, Job, SUCCESS_CRITERIA_MET, SUSPENDED, Status};
use crate::object::pod::{Phase, PodView};
use crate::object::pod_spec::RestartPolicy;
use crate::object::status::{self, Condition, difference};
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// Maximum number of pods that one plan deletes (`MaxPodCreateDeletePerSync`).
const BURST: i32 = 500;
const OWN_CONTROLLER: &str = "kubernetes.io/job-controller";

const REASON_POD_FAILURE_POLICY: &str = "PodFailurePolicy";
const REASON_BACKOFF_LIMIT: &str = "BackoffLimitExceeded";
const REASON_DEADLINE: &str = "DeadlineExceeded";
const REASON_MAX_FAILED_INDEXES: &str = "MaxFailedIndexesExceeded";
const REASON_FAILED_INDEXES: &str = "FailedIndexes";

/// Whether a pod has the finalizer of a Job that no longer exists.
pub(crate) fn is_orphaned(view: &View, pod: &PodView) -> bool {
    if !has_finalizer(pod) {
        return false;
    }
    let Some(owner) = &pod.meta.owner else {
        return true;
    };
    // Another controller may use the same finalizer.
    if owner.built_in_kind() != Some(Kind::Job) {
        return false;
    }

    let job = view
        .jobs
        .get(&ObjectKey::new(&pod.meta.key.namespace, &owner.name));
    job.is_none_or(|job| job.meta.uid != owner.uid)
}

/// Removes the finalizers of pods whose Job no longer exists.
pub(crate) fn release_orphans(view: &View, namespace: &str) -> Outcome {
    let orphans = view
        .pods
        .in_namespace(namespace)
        .filter(|pod| is_orphaned(view, pod));
    Outcome {
        operations: orphans.map(remove_finalizer).collect(),
        ..Outcome::default()
    }
}

pub(crate) fn plan(view: &View, job: &Job, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    if !["", OWN_CONTROLLER].contains(&job.spec.managed_by.as_str()) {
        expire(job, now, &mut outcome);
        return outcome;
    }

    let (claimed, operations) = job.controller().claim(POD, &view.pods);
    outcome.operations = operations;

    if job.terminal_condition().is_some() {
        let tracked = claimed.into_iter().filter(|pod| has_finalizer(pod));
        outcome.operations.extend(tracked.map(remove_finalizer));
        expire(job, now, &mut outcome);
        return outcome;
    }

    let target = target_condition(job, &claimed, now, &mut outcome);
    let stage = match &target {
        Some(target) if target.type_ == FAILURE_TARGET => Stage::Failing,
        None if !job.meta.is_terminating => Stage::Running,
        _ => Stage::Stopping,
    };
    let counts = PodCounts::of(job, &claimed, stage);
    let mut status = job.status.clone();
    if !job.spec.suspend && status.start_time.is_none() {
        status.start_time = Some(Time(now));
    }

    let mut pod_changes = Outcome::default();
    if let Some(target) = &target {
        status::set(&mut status.conditions, target.clone());
        for pod in claimed.iter().filter(|pod| pod.is_active()) {
            pod_changes.add(Operation::delete_pod(&pod.meta));
        }
    } else if !job.meta.is_terminating {
        suspend_or_resume(job, &mut status, now, &mut outcome);
        manage_pods(view, job, &claimed, &counts, now, &mut pod_changes);
    }

    counts.write(job, &mut status);
    count_pods(&mut status, &claimed);
    let are_all_finished = claimed.iter().all(|pod| pod.is_finished());
    if let Some(target) = target
        && counts.is_counted()
        && are_all_finished
    {
        finish(&target, &mut status, now, &mut outcome);
    }

    // Write the counts first, then remove finalizers, then create pods.
    if let Some(patch) = difference(&job.status, &status) {
        outcome.add(Operation::status(Kind::Job, &job.meta, patch));
    }
    for pod in &counts.counted {
        outcome.add(remove_finalizer(pod));
    }

    outcome.operations.append(&mut pod_changes.operations);
    if let Some(at) = pod_changes.requeue_at {
        outcome.requeue_at(at);
    }
    outcome
}

/// Applies `ttlSecondsAfterFinished`, whichever controller manages the Job (pkg/controller/ttlafterfinished).
fn expire(job: &Job, now: Timestamp, outcome: &mut Outcome) {
    let Some(ttl) = job.spec.ttl_seconds_after_finished else {
        return;
    };

    let end = job.terminal_condition();
    let Some(Time(finished)) = end.and_then(|end| end.last_transition_time.as_ref()) else {
        return;
    };
    let Ok(at) = finished.saturating_add(SignedDuration::from_secs(ttl)) else {
        return;
    };

    if at <= now && !job.meta.is_terminating {
        outcome.add(Operation::DeleteExpiredJob {
            key: job.meta.key.to_value(),
            uid: job.meta.uid.clone(),
            revision: job.meta.revision.to_string(),
        });
    } else {
        outcome.requeue_at(at);
    }
}

fn condition(type_: &str, reason: &str, message: impl Into<String>, now: Timestamp) -> Condition {
    Condition {
        last_probe_time: Some(Time(now)),
        ..Condition::new(type_, true, reason, message, now)
    }
}

fn failure(reason: &str, message: &str, now: Timestamp) -> Condition {
    condition(FAILURE_TARGET, reason, message, now)
}

/// Returns the `SuccessCriteriaMet` or `FailureTarget` condition if the Job has to finish.
fn target_condition(
    job: &Job,
    pods: &[&PodView],
    now: Timestamp,
    outcome: &mut Outcome,
) -> Option<Condition> {
    let spec = &job.spec;
    if let Some(existing) = job.first_true_condition([SUCCESS_CRITERIA_MET, FAILURE_TARGET]) {
        return Some(existing.clone());
    }

    let counts = PodCounts::of(job, pods, Stage::Running);
    if let Some(message) = &counts.policy_failure {
        return Some(failure(REASON_POD_FAILURE_POLICY, message, now));
    }
    if counts.failed > spec.backoff_limit || restarts_exceed_limit(job, pods) {
        let message = "Job has reached the specified backoff limit";
        return Some(failure(REASON_BACKOFF_LIMIT, message, now));
    }

    if !spec.suspend
        && let Some(deadline) = spec.active_deadline_seconds
    {
        let started = job.started_at().unwrap_or(now);
        if let Ok(end) = started.saturating_add(SignedDuration::from_secs(deadline)) {
            if end <= now {
                let message = "Job was active longer than specified deadline";
                return Some(failure(REASON_DEADLINE, message, now));
            }
            outcome.requeue_at(end);
        }
    }

    let completions = spec.completions.unwrap_or_default();
    if spec.is_indexed() && spec.backoff_limit_per_index.is_some() {
        let failed = counts.failed_indexes.len();
        if spec.max_failed_indexes.is_some_and(|max| failed > max) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(failure(REASON_MAX_FAILED_INDEXES, message, now));
        }
        if failed > 0 && failed.saturating_add(counts.succeeded_indexes.len()) >= completions {
            return Some(failure(REASON_FAILED_INDEXES, "Job has failed indexes", now));
        }
    }

    if spec.is_indexed()
        && let Some(rule) = spec
            .success_policy
            .matching_rule(&counts.succeeded_indexes, completions)
    {
        let message = format!("Matched rules at index {rule}");
        return Some(condition(SUCCESS_CRITERIA_MET, "SuccessPolicy", message, now));
    }

    let is_active = pods.iter().any(|pod| pod.is_active());
    let is_complete = match spec.completions {
        None => counts.succeeded > 0,
        Some(completions) => counts.succeeded >= completions,
    };
    if !is_complete || is_active {
        return None;
    }

    let message = "Reached expected number of succeeded pods";
    Some(condition(
        SUCCESS_CRITERIA_MET,
        "CompletionsReached",
        message,
        now,
    ))
}

/// Whether container restarts by the kubelet (`restartPolicy: OnFailure`) have reached the backoff limit.
fn restarts_exceed_limit(job: &Job, pods: &[&PodView]) -> bool {
    if job.spec.template.spec().restart_policy != RestartPolicy::OnFailure {
        return false;
    }

    let unfinished = pods
        .iter()
        .filter(|pod| matches!(pod.phase, Phase::Running | Phase::Pending));
    let restarts = count::sum(unfinished.map(|pod| pod.restarts_total));
    restarts >= job.spec.backoff_limit.max(1)
}

fn suspend_or_resume(job: &Job, status: &mut Status, now: Timestamp, outcome: &mut Outcome) {
    let is_suspended = status::find(&status.conditions, SUSPENDED).is_some_and(Condition::is_true);

    if job.spec.suspend && !is_suspended {
        let suspended = condition(SUSPENDED, "JobSuspended", "Job suspended", now);
        status::set(&mut status.conditions, suspended);
        status.start_time = None;
        outcome.add(Operation::normal("Suspended", "Job suspended".to_string()));
    } else if !job.spec.suspend && is_suspended {
        let resumed = Condition {
            status: ConditionStatus::False.as_str().to_string(),
            ..condition(SUSPENDED, "JobResumed", "Job resumed", now)
        };
        status::set(&mut status.conditions, resumed);
        status.start_time = Some(Time(now));
        outcome.add(Operation::normal("Resumed", "Job resumed".to_string()));
    }
}

/// Creates and deletes pods to reach the desired number.
fn manage_pods(
    view: &View,
    job: &Job,
    pods: &[&PodView],
    counts: &PodCounts<'_>,
    now: Timestamp,
    outcome: &mut Outcome,
) {
    let spec = &job.spec;
    let mut active: Vec<&PodView> = pods.iter().copied().filter(|pod| pod.is_active()).collect();
    active.sort_by_key(|pod| Reverse(progress(pod)));
    let count = count::from_len(active.len());
    let desired = match spec.completions {
        _ if spec.suspend => 0,
        None if counts.succeeded > 0 => count,
        None => spec.parallelism.max(0),
        Some(completions) => completions
            .saturating_sub(counts.succeeded)
            .min(spec.parallelism)
            .max(0),
    };

    let mut used = BTreeSet::new();
    let mut duplicates = Vec::new();
    let mut kept = Vec::new();
    for pod in active {
        if !spec.is_indexed() {
            kept.push(pod);
            continue;
        }

        // Of the pods with the same valid index, only the first is kept.
        match index_of(job, pod) {
            Some(index) if !used.contains(&index) => {
                used.insert(index);
                kept.push(pod);
            }
            _ => duplicates.push(pod),
        }
    }

    let surplus = usize::try_from((count - desired).min(BURST)).unwrap_or_default();
    if surplus > 0 || !duplicates.is_empty() {
        let remaining_surplus = surplus.saturating_sub(duplicates.len());
        for pod in duplicates
            .into_iter()
            .chain(kept.into_iter().rev().take(remaining_surplus))
        {
            // Without the finalizer, the Job does not count it as failed.
            outcome.add(remove_finalizer(pod));
            outcome.add(Operation::delete_pod(&pod.meta));
        }
        return;
    }

    let mut missing = desired - count;
    if spec.replaces_failed_only() {
        for pod in pods.iter().filter(|pod| pod.is_stopping()) {
            missing -= 1;
            used.extend(index_of(job, pod));
        }
    }
    if missing <= 0 {
        return;
    }
    if spec.backoff_limit_per_index.is_none()
        && let Some(at) = backoff::of_job(view, job, pods)
        && at > now
    {
        outcome.requeue_at(at);
        return;
    }

    let missing = usize::try_from(missing)
        .unwrap_or_default()
        .min(spec.template.burst(0));
    if !spec.is_indexed() {
        for _ in 0..missing {
            outcome.add(pods::create(job, None));
        }
        return;
    }

    let finished = counts.succeeded_indexes.union(&counts.failed_indexes);
    let unfinished = finished.complement(spec.completions.unwrap_or_default());
    for index in unfinished.filter(|index| !used.contains(index)).take(missing) {
        let failed = counts.awaiting_retry.get(&index);
        if let Some(at) = failed.and_then(|pod| backoff::of_index(job, pod))
            && at > now
        {
            outcome.requeue_at(at);
            continue;
        }

        let failures = failed
            .map(|pod| IndexFailures::including(job, pod))
            .unwrap_or_default();
        outcome.add(pods::create(job, Some(IndexAttempt { index, failures })));
    }
}

/// Surplus pods with the least progress are deleted first (`ActivePods`).
fn progress(pod: &PodView) -> impl Ord + use<> {
    (
        !pod.node.is_empty(),
        pod.phase,
        pod.ready_since().map(Reverse),
        Reverse(pod.restarts),
        Reverse(pod.meta.created),
    )
}

fn count_pods(status: &mut Status, pods: &[&PodView]) {
    status.active = count::of_pods(pods, &PodView::is_active);
    status.ready = Some(count::of_pods(pods, &|pod| pod.is_active() && pod.is_ready()));
    status.terminating = Some(count::of_pods(pods, &PodView::is_stopping));
}

/// Finishes the Job, once all pods have terminated and are counted.
fn finish(target: &Condition, status: &mut Status, now: Timestamp, outcome: &mut Outcome) {
    let reason = target.reason.as_str();
    let message = target.message.clone();

    if target.type_ == SUCCESS_CRITERIA_MET {
        status::set(&mut status.conditions, condition(COMPLETE, reason, message, now));
        status.completion_time = Some(Time(now));
        outcome.add(Operation::normal("Completed", "Job completed".to_string()));
    } else {
        status::set(
            &mut status.conditions,
            condition(FAILED, reason, message.clone(), now),
        );
        outcome.add(Operation::warning(failure_reason(reason), message));
    }
}

/// Maps a reason to a static string, as Events require.
fn failure_reason(reason: &str) -> &'static str {
    let reasons = [
        REASON_POD_FAILURE_POLICY,
        REASON_BACKOFF_LIMIT,
        REASON_DEADLINE,
        REASON_MAX_FAILED_INDEXES,
    ];
    reasons
        .into_iter()
        .find(|known| *known == reason)
        .unwrap_or(REASON_FAILED_INDEXES)
}
