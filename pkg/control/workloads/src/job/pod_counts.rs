//! How many pods of a Job have succeeded and failed.

use std::collections::{BTreeMap, HashSet};

use super::pods::{failures, has_failed, has_finalizer, index_of};
use crate::object::count::{self, sum};
use crate::object::job::{Failure, Indexes, Job, Status, Uncounted};
use crate::object::pod::{Phase, PodView};

/// Maximum number of pods added to the status at once.
const UNCOUNTED_MAX: usize = 500;

pub(super) struct PodCounts<'a> {
    /// Succeeded pods, including those that the status does not count yet.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    pub(super) succeeded_indexes: Indexes,
    pub(super) failed_indexes: Indexes,
    /// How often each index has failed.
    pub(super) index_failures: BTreeMap<i32, i32>,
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
    /// Counts a Job's pods. With `is_finishing`, running pods count as failed.
    pub(super) fn of(job: &Job, pods: &[&'a PodView], is_finishing: bool) -> Self {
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
            index_failures: BTreeMap::new(),
            policy_failure: None,
            counted: Vec::new(),
            newly_succeeded: count::from_len(listed_succeeded - uncounted.succeeded.len()),
            newly_failed: count::from_len(listed_failed - uncounted.failed.len()),
            uncounted,
        };
        for pod in pods {
            counts.add(job, pod, is_finishing);
        }

        let uncounted_failed = count::from_len(counts.uncounted.failed.len());
        counts.failed = sum([status.failed, counts.newly_failed, uncounted_failed]);
        counts.succeeded = if spec.is_indexed() {
            counts.succeeded_indexes.len()
        } else {
            let uncounted_succeeded = count::from_len(counts.uncounted.succeeded.len());
            sum([status.succeeded, counts.newly_succeeded, uncounted_succeeded])
        };
        counts
    }

    fn add(&mut self, job: &Job, pod: &'a PodView, is_finishing: bool) {
        let index = index_of(job, pod);
        let is_valid = !job.spec.is_indexed() || index.is_some();
        let failure = if has_failed(job, pod) {
            Some(job.spec.pod_failure_policy.evaluate(pod))
        } else {
            None
        };

        if let Some(index) = index {
            self.add_index(job, pod, index, failure.as_ref());
        }
        if let Some(Failure::FailsJob(message)) = &failure {
            self.policy_failure.get_or_insert_with(|| message.clone());
        }

        let has_succeeded = pod.phase == Phase::Succeeded;
        let has_terminated = has_succeeded || failure.is_some() || is_finishing;
        if !has_finalizer(pod) || !has_terminated || self.counted.len() >= UNCOUNTED_MAX {
            return;
        }
        self.counted.push(pod);

        let uid = &pod.meta.uid;
        if !is_valid || self.uncounted.succeeded.contains(uid) || self.uncounted.failed.contains(uid) {
            return;
        }

        if has_succeeded {
            // An indexed Job counts successes by index instead.
            if !job.spec.is_indexed() {
                self.uncounted.succeeded.push(pod.meta.uid.clone());
            }
        } else if failure != Some(Failure::Ignored) {
            self.uncounted.failed.push(pod.meta.uid.clone());
        }
    }

    fn add_index(&mut self, job: &Job, pod: &PodView, index: i32, failure: Option<&Failure>) {
        // The first outcome of an index is final: the API refuses an index that is both completed and failed.
        if pod.phase == Phase::Succeeded && !self.failed_indexes.contains(index) {
            self.succeeded_indexes.insert(index);
        }

        let count = if failure == Some(&Failure::Ignored) {
            0
        } else {
            failures(job, pod)
        };
        let highest = self.index_failures.entry(index).or_default();
        *highest = (*highest).max(count);

        if let Some(limit) = job.spec.backoff_limit_per_index
            && (*highest > limit || failure == Some(&Failure::FailsIndex))
            && !self.succeeded_indexes.contains(index)
        {
            self.failed_indexes.insert(index);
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
