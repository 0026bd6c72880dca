//! The pods of a Job.

use serde_json::json;

use crate::kind::POD;
use crate::object::job::{FINALIZER, Failure, Job};
use crate::object::manifest::Manifest;
use crate::object::pod::{Phase, PodView};
use crate::operation::Operation;

pub(super) const ANNOTATION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// How often a pod's index had failed before the pod was created.
const ANNOTATION_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const ANNOTATION_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const VARIABLE_INDEX: &str = "JOB_COMPLETION_INDEX";
/// The API server truncates a longer `generateName`.
const NAME_PREFIX_BYTES_MAX: usize = 58;

pub(super) fn has_finalizer(pod: &PodView) -> bool {
    pod.meta.finalizers.iter().any(|finalizer| finalizer == FINALIZER)
}

pub(super) fn remove_finalizer(pod: &PodView) -> Operation {
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
    Operation::patch(POD, &pod.meta, patch)
}

/// Whether a pod has failed. A terminating pod counts as failed, because it may never report its outcome.
pub(super) fn has_failed(job: &Job, pod: &PodView) -> bool {
    let is_deleted = pod.meta.is_terminating && pod.phase != Phase::Succeeded;
    pod.phase == Phase::Failed || (is_deleted && !job.spec.replaces_failed_only())
}

/// Whether the outcome of a deleted pod is irrelevant: it was surplus or suspended, or is already counted.
pub(super) fn is_dismissed(pod: &PodView) -> bool {
    pod.meta.is_terminating && !has_finalizer(pod)
}

/// The completion index, if it is valid for the Job.
pub(super) fn index_of(job: &Job, pod: &PodView) -> Option<i32> {
    let annotated = pod.meta.numeric_annotation(ANNOTATION_INDEX)?;
    let index = i32::try_from(annotated).ok()?;
    if index < 0 || index >= job.spec.completions.unwrap_or_default() {
        return None;
    }
    Some(index)
}

/// How often an index has failed. Each pod passes the numbers on to its replacement, in annotations.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct IndexFailures {
    pub(super) counted: i32,
    /// Failures that `podFailurePolicy` ignores. They only prolong the back-off.
    ignored: i32,
}

impl IndexFailures {
    /// The failures up to and including that of this pod.
    pub(super) fn including(job: &Job, failed: &PodView) -> Self {
        let recorded = |annotation| {
            let number = failed.meta.numeric_annotation(annotation).unwrap_or_default();
            i32::try_from(number).unwrap_or_default().max(0)
        };
        let is_ignored = job.spec.pod_failure_policy.evaluate(failed) == Failure::Ignored;

        Self {
            counted: recorded(ANNOTATION_FAILURES).saturating_add(i32::from(!is_ignored)),
            ignored: recorded(ANNOTATION_IGNORED_FAILURES).saturating_add(i32::from(is_ignored)),
        }
    }

    pub(super) fn total(self) -> i32 {
        self.counted.saturating_add(self.ignored)
    }
}

/// The completion index of a new pod, and how often that index has failed so far.
pub(super) struct IndexAttempt {
    pub(super) index: i32,
    pub(super) failures: IndexFailures,
}

/// Creates a pod. `attempt` is `None` unless the Job is indexed.
pub(super) fn create(job: &Job, attempt: Option<IndexAttempt>) -> Operation {
    let mut pod = job
        .spec
        .template
        .pod(&job.meta.key.namespace, job.controller().reference());
    pod.add_finalizer(FINALIZER);

    match attempt {
        Some(IndexAttempt { index, failures }) => set_index(&mut pod, job, index, failures),
        None => pod.set_name_prefix(&job.meta.key.name),
    }
    Operation::create_pod(pod.into_value())
}

fn set_index(manifest: &mut Manifest, job: &Job, index: i32, failures: IndexFailures) {
    let name = &job.meta.key.name;
    let name_bytes_max = NAME_PREFIX_BYTES_MAX - format!("-{index}-").len();
    let short_name = name.get(..name_bytes_max).unwrap_or(name).trim_end_matches('.');
    manifest.set_name_prefix(&format!("{short_name}-{index}"));
    manifest.set_spec_field("hostname", json!(format!("{name}-{index}")));

    manifest.set_annotation(ANNOTATION_INDEX, &index.to_string());
    manifest.set_label(ANNOTATION_INDEX, &index.to_string());
    if job.spec.backoff_limit_per_index.is_some() {
        manifest.set_annotation(ANNOTATION_FAILURES, &failures.counted.to_string());
    }
    if failures.ignored > 0 {
        manifest.set_annotation(ANNOTATION_IGNORED_FAILURES, &failures.ignored.to_string());
    }

    let field_path = format!("metadata.labels['{ANNOTATION_INDEX}']");
    manifest.add_field_variable(VARIABLE_INDEX, &field_path);
}
