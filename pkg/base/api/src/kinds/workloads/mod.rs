//! Kinds whose controllers create pods from a template. Defaults and messages are those of kube-apiserver
//! (pkg/apis/apps, pkg/apis/batch); `../answers.json` contains its recorded responses.

pub(crate) mod controller_revision;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployment;
pub(crate) mod job;
mod job_indexes;
mod job_policies;
mod job_spec;
mod job_status;
pub(crate) mod pod_template;
pub(crate) mod replica_set;
pub(crate) mod replication_controller;
pub(crate) mod stateful_set;

use serde_json::{Value, json};

use crate::columns::{column, format_selector, or_none, wide};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};
use crate::selector::LabelSelector;

impl Kind {
    const WORKLOAD: Self = Self {
        group: "apps",
        categories: &["all"],
        status: true,
        generation: true,
        ..Self::BASE
    };
}

const CONTAINERS: Column = wide(column(
    "Containers",
    "Names of each container in the template.",
    |workload, _| from_containers(workload, "name"),
));

const IMAGES: Column = wide(column(
    "Images",
    "Images referenced by each container in the template.",
    |workload, _| from_containers(workload, "image"),
));

const SELECTOR: Column = wide(column(
    "Selector",
    "Label selector for the pods of this object.",
    |workload, _| json!(format_selector(&workload["spec"]["selector"])),
));

/// How a workload replaces its Pods. Each kind supports two of the strategies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    OnDelete,
    Recreate,
    RollingUpdate,
}

impl Strategy {
    /// Returns `None` if the type is missing or unknown.
    fn of(strategy: &Value) -> Option<Self> {
        match strategy.text("type") {
            "OnDelete" => Some(Self::OnDelete),
            "Recreate" => Some(Self::Recreate),
            "RollingUpdate" => Some(Self::RollingUpdate),
            _ => None,
        }
    }
}

/// One field of each container in the template, separated by commas.
fn from_containers(workload: &Value, field: &str) -> Value {
    let template = match &workload["spec"]["jobTemplate"] {
        Value::Null => &workload["spec"]["template"],
        jobs => &jobs["spec"]["template"],
    };
    or_none(&join_containers(template, field))
}

fn join_containers(template: &Value, field: &str) -> String {
    template["spec"]
        .list("containers")
        .iter()
        .map(|container| container.text(field))
        .collect::<Vec<_>>()
        .join(",")
}

/// `2/3`: the ready pods and the desired ones.
const READY: Column = column("Ready", "Number of the pod with ready state", |workload, _| {
    json!(format!(
        "{}/{}",
        workload["status"].number("readyReplicas"),
        workload["spec"].number("replicas")
    ))
});

const INVALID_SELECTOR: &str = "invalid label selector";

/// Validates a required selector in the group `apps`. `kind` appears in the message for an empty selector,
/// and `invalid_detail` is the message for a malformed one.
fn validate_selector(spec: &Field<'_>, kind: &str, invalid_detail: &str) -> Vec<FieldError> {
    let selector = spec.get("selector");
    if !selector.is_set() {
        return vec![selector.required("")];
    }

    let mut errors = selector.check_label_selector();
    match LabelSelector::from_json(selector.value) {
        Ok(parsed) if parsed.is_everything() => {
            errors.push(selector.invalid(format!("empty selector is invalid for {kind}")));
        }
        Ok(_) => {}
        Err(_) => errors.push(selector.invalid(invalid_detail)),
    }

    errors
}

/// Requires that the template's labels match the selector. A missing selector matches nothing.
fn validate_template_labels(spec: &Field<'_>) -> Option<FieldError> {
    let selector = spec.get("selector");
    let labels = spec.get("template").get("metadata").get("labels");
    let parsed = LabelSelector::from_json(selector.value).ok()?;
    if selector.is_set() && parsed.matches(|key| labels.value.get(key).and_then(Value::as_str)) {
        return None;
    }

    Some(labels.invalid("`selector` does not match template `labels`"))
}

/// Validates the template of long-running pods. `kind` appears in the message about `activeDeadlineSeconds`.
fn validate_template(template: &Field<'_>, kind: &str) -> Vec<FieldError> {
    let mut errors = template::validate(template);
    let spec = template.get("spec");
    errors.extend(spec.get("restartPolicy").check_optional_one_of(&["Always"]));

    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.is_set() {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.push(deadline.forbidden(&detail));
    }

    errors
}

fn validate_not_negative(spec: &Field<'_>, names: &[&str]) -> Vec<FieldError> {
    names
        .iter()
        .filter_map(|name| spec.get(name).check_not_negative())
        .collect()
}

/// A number of pods, or a percentage of them (`ValidatePositiveIntOrPercent`).
pub(super) fn validate_int_or_percent(amount: &Field<'_>) -> Vec<FieldError> {
    if amount.value.is_string() {
        amount.check(names::percentage)
    } else {
        amount.check_not_negative().into_iter().collect()
    }
}

/// Rejects percentages above 100% (`IsNotMoreThan100Percent`).
pub(super) fn validate_at_most_100_percent(amount: &Field<'_>) -> Option<FieldError> {
    if amount.value.is_string() && int_or_percent_value(amount.value) > 100 {
        return Some(amount.invalid("must not be greater than 100%"));
    }
    None
}

/// The number in `3` or `"25%"`; 0 for invalid texts, as in Go.
fn int_or_percent_value(amount: &Value) -> i64 {
    let percentage = amount
        .as_str()
        .and_then(|text| text.strip_suffix('%')?.parse().ok());
    amount.as_i64().or(percentage).unwrap_or_default()
}
