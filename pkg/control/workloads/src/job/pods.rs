//! The pods of a Job.

use serde_json::json;

use crate::kind::POD;
use crate::object::job::{FINALIZER, Job};
use crate::object::manifest::Manifest;
use crate::object::pod::{Phase, PodView};
use crate::operation::Operation;

pub(super) const ANNOTATION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// How often a pod's index had failed before the pod was created.
const ANNOTATION_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const VARIABLE_INDEX: &str = "JOB_COMPLETION_INDEX";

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

/// The completion index, if it is valid for the Job.
pub(super) fn index_of(job: &Job, pod: &PodView) -> Option<i32> {
    let annotated = pod.meta.numeric_annotation(ANNOTATION_INDEX)?;
    let index = i32::try_from(annotated).ok()?;
    if index < 0 || index >= job.spec.completions.unwrap_or_default() {
        return None;
    }
    Some(index)
}

/// How often the index has failed, including this pod.
pub(super) fn failures(job: &Job, pod: &PodView) -> i32 {
    let recorded = pod
        .meta
        .numeric_annotation(ANNOTATION_FAILURES)
        .unwrap_or_default();
    let recorded = i32::try_from(recorded).unwrap_or(i32::MAX);
    if has_failed(job, pod) {
        recorded.saturating_add(1)
    } else {
        recorded
    }
}

/// The completion index of a new pod, and how often that index has failed so far.
pub(super) struct IndexAttempt {
    pub(super) index: i32,
    pub(super) failures: i32,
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

fn set_index(manifest: &mut Manifest, job: &Job, index: i32, failures: i32) {
    let hostname = format!("{}-{index}", job.meta.key.name);
    manifest.set_name_prefix(&hostname);
    manifest.set_spec_field("hostname", json!(hostname));

    manifest.set_annotation(ANNOTATION_INDEX, &index.to_string());
    manifest.set_label(ANNOTATION_INDEX, &index.to_string());
    if job.spec.backoff_limit_per_index.is_some() {
        manifest.set_annotation(ANNOTATION_FAILURES, &failures.to_string());
    }

    let field_path = format!("metadata.labels['{ANNOTATION_INDEX}']");
    manifest.add_field_variable(VARIABLE_INDEX, &field_path);
}
