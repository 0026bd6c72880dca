//! The fields of Jobs that the controllers read.

mod indexes;
mod policy;

pub(crate) use indexes::Indexes;
pub(crate) use policy::{Failure, FailurePolicy, SuccessPolicy};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::selector::Selector;
use super::status::{self, Condition, is_zero};
use super::template::Template;
use super::{Controller, Object, ObjectSpec};
use crate::kind::Kind;

/// Keeps a pod until its Job has counted it.
pub(crate) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";

pub(crate) const COMPLETE: &str = "Complete";
pub(crate) const FAILED: &str = "Failed";
pub(crate) const SUSPENDED: &str = "Suspended";
/// The Job will be complete once its pods have terminated.
pub(crate) const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
/// The Job will be marked as failed once its pods have terminated.
pub(crate) const FAILURE_TARGET: &str = "FailureTarget";

pub(crate) type Job = Object<Spec>;

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
    pub(crate) selector: Selector,
    pub(crate) template: Template,
    pub(crate) parallelism: i32,
    pub(crate) completions: Option<i32>,
    completion_mode: CompletionMode,
    pub(crate) backoff_limit: i32,
    pub(crate) backoff_limit_per_index: Option<i32>,
    pub(crate) max_failed_indexes: Option<i32>,
    pub(crate) active_deadline_seconds: Option<i64>,
    pub(crate) ttl_seconds_after_finished: Option<i64>,
    pub(crate) suspend: bool,
    pub(crate) managed_by: String,
    pod_replacement_policy: ReplacementPolicy,
    pub(crate) pod_failure_policy: FailurePolicy,
    pub(crate) success_policy: SuccessPolicy,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
enum CompletionMode {
    Indexed,
    #[serde(other)]
    NonIndexed,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
enum ReplacementPolicy {
    Failed,
    #[serde(other)]
    TerminatingOrFailed,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Status {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) start_time: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) completion_time: Option<Time>,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) active: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ready: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) terminating: Option<i32>,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) succeeded: i32,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) failed: i32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) completed_indexes: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed_indexes: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uncounted_terminated_pods: Option<Uncounted>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) conditions: Vec<Condition>,
}

/// Uids of terminated pods that still have the finalizer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Uncounted {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) succeeded: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed: Vec<String>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            selector: Selector::default(),
            template: Template::default(),
            parallelism: 1,
            completions: None,
            completion_mode: CompletionMode::NonIndexed,
            backoff_limit: 6,
            backoff_limit_per_index: None,
            max_failed_indexes: None,
            active_deadline_seconds: None,
            ttl_seconds_after_finished: None,
            suspend: false,
            managed_by: String::new(),
            pod_replacement_policy: ReplacementPolicy::TerminatingOrFailed,
            pod_failure_policy: FailurePolicy::default(),
            success_policy: SuccessPolicy::default(),
        }
    }
}

impl Spec {
    pub(crate) fn is_indexed(&self) -> bool {
        self.completion_mode == CompletionMode::Indexed
    }

    /// Whether a pod is replaced only once it has terminated, not while it is terminating.
    pub(crate) fn replaces_failed_only(&self) -> bool {
        self.pod_replacement_policy == ReplacementPolicy::Failed
    }
}

impl ObjectSpec for Spec {
    type Status = Status;
}

impl Job {
    pub(crate) fn controller(&self) -> Controller<'_> {
        Controller {
            kind: Kind::Job,
            meta: &self.meta,
            selector: &self.spec.selector,
        }
    }

    /// Returns `None` until the Job has finished.
    pub(crate) fn terminal_condition(&self) -> Option<&Condition> {
        self.first_true_condition([COMPLETE, FAILED])
    }

    pub(crate) fn first_true_condition(&self, types: [&str; 2]) -> Option<&Condition> {
        types
            .into_iter()
            .filter_map(|type_| status::find(&self.status.conditions, type_))
            .find(|condition| condition.is_true())
    }

    /// `Complete` or `Failed`, if the Job has finished.
    pub(crate) fn result(&self) -> Option<&str> {
        self.terminal_condition()
            .map(|condition| condition.type_.as_str())
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.result() == Some(COMPLETE)
    }

    pub(crate) fn completed_at(&self) -> Option<Timestamp> {
        self.status.completion_time.as_ref().map(|time| time.0)
    }

    pub(crate) fn started_at(&self) -> Option<Timestamp> {
        self.status.start_time.as_ref().map(|time| time.0)
    }
}
