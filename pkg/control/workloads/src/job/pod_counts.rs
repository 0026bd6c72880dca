//! How many pods of a Job have succeeded and failed.

use std::collections::{BTreeMap, HashSet};

use super::pods::{IndexFailures, has_failed, has_finalizer, index_of, is_dismissed};
use crate::object::count::{self, sum};
use crate::object::job::{Failure, Indexes, Job, Status, Uncounted};
use crate::object::pod::{Phase, PodView};

/// Maximum number of pods added to the status at once.
const UNCOUNTED_MAX: usize = 500;

/// The state of a Job, which decides about the pods that still run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Running,
    /// They count as failed.
    Failing,
    /// The Job has succeeded or is being deleted, so they are not counted.
    Stopping,
}

pub(super) struct PodCounts<'a> {
    /// Succeeded pods, including those that the status does not count yet.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    pub(super) succeeded_indexes: Indexes,
    pub(super) failed_indexes: Indexes,
    /// With `backoffLimitPerIndex`: the last failed pod of each index that needs another pod. It keeps its
    /// finalizer until then, because nothing else records how often the index has failed.
    pub(super) awaiting_retry: BTreeMap<i32, &'a PodView>,
    /// The number of those pods that will be counted as failed.
    deferred_failures: i32,
    /// The message of `podFailurePolicy`, if the Job has failed by it.
    pub(super) policy_failure: Option<String>,
    /// Terminated pods, whose finalizer can be removed once they are in `uncounted`.
    pub(super) counted: Vec<&'a PodView>,
    uncounted: Uncounted,
    /// The numbers of pods that are added to the counts now, because their finalizers are gone.
    newly_succeeded: i32,
    newly_failed: i32,
}

impl<'a> PodCounts<'a> {
    pub(super) fn of(job: &Job, pods: &[&'a PodView], stage: Stage) -> Self {
        let spec = &job.spec;
        let status = &job.status;
        let completions = spec.completions.unwrap_or_default();
        let tracked: HashSet<&str> = pods
            .iter()
            .filter(|pod| has_finalizer(pod))
            .map(|pod| pod.meta.uid.as_str())
            .collect();

        let mut uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let listed_succeeded = uncounted.succeeded.len();
        let listed_failed = uncounted.failed.len();
        uncounted.succeeded.retain(|uid| tracked.contains(uid.as_str()));
        uncounted.failed.retain(|uid| tracked.contains(uid.as_str()));

        let mut counts = Self {
            succeeded: 0,
            failed: 0,
            succeeded_indexes: Indexes::parse(&status.completed_indexes, completions),
            failed_indexes: Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions),
            awaiting_retry: BTreeMap::new(),
            deferred_failures: 0,
            policy_failure: None,
            counted: Vec::new(),
            newly_succeeded: count::from_len(listed_succeeded - uncounted.succeeded.len()),
            newly_failed: count::from_len(listed_failed - uncounted.failed.len()),
            uncounted,
        };
        counts.add_indexes(job, pods);
        for pod in pods {
            counts.add(job, pod, stage);
        }

        let uncounted_failed = count::from_len(counts.uncounted.failed.len());
        counts.failed = sum([
            status.failed,
            counts.newly_failed,
            uncounted_failed,
            counts.deferred_failures,
        ]);
        counts.succeeded = if spec.is_indexed() {
            counts.succeeded_indexes.len()
        } else {
            let uncounted_succeeded = count::from_len(counts.uncounted.succeeded.len());
            sum([status.succeeded, counts.newly_succeeded, uncounted_succeeded])
        };
        counts
    }

    fn add(&mut self, job: &Job, pod: &'a PodView, stage: Stage) {
        let index = index_of(job, pod);
        let is_valid = !job.spec.is_indexed() || index.is_some();
        let failure = if has_failed(job, pod) {
            Some(job.spec.pod_failure_policy.evaluate(pod))
        } else {
            None
        };

        if let Some(Failure::FailsJob(message)) = &failure {
            self.policy_failure.get_or_insert_with(|| message.clone());
        }

        let has_succeeded = pod.phase == Phase::Succeeded;
        let has_terminated = has_succeeded || failure.is_some() || stage != Stage::Running;
        if !has_finalizer(pod) || !has_terminated || self.counted.len() >= UNCOUNTED_MAX {
            return;
        }

        let uid = &pod.meta.uid;
        let is_listed = self.uncounted.succeeded.contains(uid) || self.uncounted.failed.contains(uid);
        let counts_as_failed = match failure {
            Some(failure) => failure != Failure::Ignored,
            None => stage == Stage::Failing,
        };

        let last_failed = index.and_then(|index| self.awaiting_retry.get(&index));
        if stage == Stage::Running && !is_listed && last_failed.is_some_and(|last| last.meta.uid == *uid) {
            self.deferred_failures += i32::from(counts_as_failed);
            return;
        }

        self.counted.push(pod);
        if !is_valid || is_listed {
            return;
        }

        if has_succeeded {
            // An indexed Job counts successes by index instead.
            if !job.spec.is_indexed() {
                self.uncounted.succeeded.push(uid.clone());
            }
        } else if counts_as_failed {
            self.uncounted.failed.push(uid.clone());
        }
    }

    /// The first outcome of an index is final: the API refuses an index that is both completed and failed.
    fn add_indexes(&mut self, job: &Job, pods: &[&'a PodView]) {
        let mut active = HashSet::new();
        for pod in pods {
            let Some(index) = index_of(job, pod) else { continue };
            if self.succeeded_indexes.contains(index) || self.failed_indexes.contains(index) {
                continue;
            }

            if pod.is_active() {
                active.insert(index);
            } else if pod.phase == Phase::Succeeded && has_finalizer(pod) {
                self.succeeded_indexes.insert(index);
            } else if has_failed(job, pod) && !is_dismissed(pod) {
                self.add_index_failure(job, pod, index);
            }
        }

        self.awaiting_retry.retain(|index, _| {
            !active.contains(index)
                && !self.succeeded_indexes.contains(*index)
                && !self.failed_indexes.contains(*index)
        });
    }

    fn add_index_failure(&mut self, job: &Job, pod: &'a PodView, index: i32) {
        let Some(limit) = job.spec.backoff_limit_per_index else {
            return;
        };
        let failures = IndexFailures::including(job, pod);
        if failures.counted > limit || job.spec.pod_failure_policy.evaluate(pod) == Failure::FailsIndex {
            // A pod that was already counted has an index that a scale-down has since removed and reset.
            if has_finalizer(pod) {
                self.failed_indexes.insert(index);
            }
            return;
        }

        let order = |pod: &PodView| (IndexFailures::including(job, pod).total(), pod.finished_at());
        let last = self.awaiting_retry.entry(index).or_insert(pod);
        if order(pod) > order(last) {
            *last = pod;
        }
    }

    /// Whether all terminated pods are included in the counts.
    pub(super) fn is_counted(&self) -> bool {
        self.counted.is_empty() && self.uncounted == Uncounted::default()
    }

    /// Writes the counts to a status.
    pub(super) fn write(&self, job: &Job, status: &mut Status) {
        status.failed = status.failed.saturating_add(self.newly_failed);
        if job.spec.is_indexed() {
            status.succeeded = self.succeeded_indexes.len();
            status.completed_indexes = self.succeeded_indexes.to_string();
            if job.spec.backoff_limit_per_index.is_some() {
                status.failed_indexes = Some(self.failed_indexes.to_string());
            }
        } else {
            status.succeeded = status.succeeded.saturating_add(self.newly_succeeded);
        }
        status.uncounted_terminated_pods = Some(self.uncounted.clone());
    }
}
