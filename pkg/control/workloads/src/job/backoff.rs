//! When a Job may replace its failed pods.

use jiff::{SignedDuration, Timestamp};
use svcnet_model::types::ObjectKey;

use super::pods::{IndexFailures, has_failed, is_dismissed};
use crate::kind::Kind;
use crate::object::count;
use crate::object::job::Job;
use crate::object::pod::{Phase, PodView};
use crate::view::{ObjectChange, View};

/// Delay before a failed pod is replaced. It doubles with each further failure.
const DELAY_FIRST_SECONDS: i64 = 10;
const DELAY_MAX_SECONDS: i64 = 600;
/// This many failures reach the maximum delay.
const FAILURES_MAX: usize = 7;

/// Remembers the failure of a pod that is being deleted. Otherwise, a Job whose pods are evicted as soon as
/// they start would replace them in a busy loop.
pub(crate) fn remember_failure(view: &mut View, changed: &ObjectChange) {
    let ObjectChange::Pod(key, Some(old)) = changed else {
        return;
    };
    let Some(owner) = &old.meta.owner else { return };
    if old.is_active() || owner.built_in_kind() != Some(Kind::Job) {
        return;
    }

    if let Some(job) = view.jobs.get(&ObjectKey::new(&key.namespace, &owner.name))
        && delays_replacement(job, old)
        && view.pods.get(key).is_none_or(is_dismissed)
    {
        let failures = view.deleted_job_pods.entry(owner.uid.clone()).or_default();
        failures.insert(
            failures.partition_point(|at| *at > old.finished_at()),
            old.finished_at(),
        );
        failures.truncate(FAILURES_MAX);
    }
}

fn delays_replacement(job: &Job, pod: &PodView) -> bool {
    has_failed(job, pod) && !is_dismissed(pod)
}

/// When the next pod may start after the failures since the last success.
pub(super) fn of_job(view: &View, job: &Job, pods: &[&PodView]) -> Option<Timestamp> {
    let success = pods
        .iter()
        .filter(|pod| pod.phase == Phase::Succeeded)
        .map(|pod| pod.finished_at())
        .max();

    let deleted = view.deleted_job_pods.get(&job.meta.uid).into_iter().flatten();
    let failed: Vec<Timestamp> = pods
        .iter()
        .filter(|pod| delays_replacement(job, pod))
        .map(|pod| pod.finished_at())
        .chain(deleted.copied())
        .filter(|at| success.is_none_or(|success| *at > success))
        .collect();

    retry_at(*failed.iter().max()?, count::from_len(failed.len()))
}

/// With `backoffLimitPerIndex`: when the last failed pod of an index may be replaced.
pub(super) fn of_index(job: &Job, failed: &PodView) -> Option<Timestamp> {
    retry_at(
        failed.finished_at(),
        IndexFailures::including(job, failed).total(),
    )
}

fn retry_at(last_failure: Timestamp, failures: i32) -> Option<Timestamp> {
    let doubled = DELAY_FIRST_SECONDS << (failures - 1).clamp(0, 10);
    let delay = SignedDuration::from_secs(doubled.min(DELAY_MAX_SECONDS));
    last_failure.saturating_add(delay).ok()
}
