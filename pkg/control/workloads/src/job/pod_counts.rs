//! How many pods of a Job have succeeded and failed.

use std::collections::{BTreeMap, HashSet};

use super::pods::{failures, has_failed, has_finalizer, index_of};
use crate::object::count::sum;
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
    /// Succeeded and failed pods that are added to the counts now, because their finalizers are gone.
    added: (i32, i32),
}

impl<'a> PodCounts<'a> {
    /// Counts a Job's pods. With `is_over`, running pods count as failed.
    pub(super) fn of(job: &Job, pods: &[&'a PodView], is_over: bool) -> Self {
        let (spec, status) = (&job.spec, &job.status);
        let completions = spec.completions.unwrap_or_default();
        let held: HashSet<&str> = pods
            .iter()
            .filter(|pod| has_finalizer(pod))
            .map(|pod| pod.meta.uid.as_str())
            .collect();
        let before = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let split = |uids: Vec<String>| -> (Vec<String>, Vec<String>) {
            uids.into_iter().partition(|uid| held.contains(uid.as_str()))
        };
        let ((succeeded, newly_succeeded), (failed, newly_failed)) =
            (split(before.succeeded), split(before.failed));
        let count = |uids: &[String]| i32::try_from(uids.len()).unwrap_or(i32::MAX);
        let mut counts = Self {
            succeeded: 0,
            failed: 0,
            succeeded_indexes: Indexes::parse(&status.completed_indexes, completions),
            failed_indexes: Indexes::parse(status.failed_indexes.as_deref().unwrap_or_default(), completions),
            index_failures: BTreeMap::new(),
            policy_failure: None,
            counted: Vec::new(),
            uncounted: Uncounted { succeeded, failed },
            added: (count(&newly_succeeded), count(&newly_failed)),
        };
        for pod in pods {
            counts.add(job, pod, is_over);
        }
        counts.failed = sum([status.failed, counts.added.1, count(&counts.uncounted.failed)]);
        counts.succeeded = if spec.is_indexed() {
            counts.succeeded_indexes.len()
        } else {
            sum([
                status.succeeded,
                counts.added.0,
                count(&counts.uncounted.succeeded),
            ])
        };
        counts
    }

    fn add(&mut self, job: &Job, pod: &'a PodView, is_over: bool) {
        let index = index_of(job, pod);
        let is_valid = !job.spec.is_indexed() || index.is_some();
        let failure = (has_failed(job, pod)).then(|| job.spec.pod_failure_policy.evaluate(pod));
        if let Some(index) = index {
            self.add_index(job, pod, index, failure.as_ref());
        }
        if let Some(Failure::FailsJob(message)) = &failure {
            self.policy_failure.get_or_insert_with(|| message.clone());
        }
        let has_succeeded = pod.phase == Phase::Succeeded;
        let has_ended = has_succeeded || failure.is_some() || is_over;
        if !has_finalizer(pod) || !has_ended || self.counted.len() >= UNCOUNTED_MAX {
            return;
        }
        self.counted.push(pod);
        let is_known = |uids: &[String]| uids.contains(&pod.meta.uid);
        if !is_valid || is_known(&self.uncounted.succeeded) || is_known(&self.uncounted.failed) {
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
        let most = self.index_failures.entry(index).or_default();
        *most = (*most).max(count);
        if let Some(limit) = job.spec.backoff_limit_per_index
            && (*most > limit || failure == Some(&Failure::FailsIndex))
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
        status.failed = status.failed.saturating_add(self.added.1);
        if job.spec.is_indexed() {
            status.succeeded = self.succeeded_indexes.len();
            status.completed_indexes = self.succeeded_indexes.to_string();
            if job.spec.backoff_limit_per_index.is_some() {
                status.failed_indexes = Some(self.failed_indexes.to_string());
            }
        } else {
            status.succeeded = status.succeeded.saturating_add(self.added.0);
        }
        status.uncounted_terminated_pods = Some(self.uncounted.clone());
    }
}
