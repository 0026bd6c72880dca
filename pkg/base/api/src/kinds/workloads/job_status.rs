//! Validates updates of a Job's status (pkg/apis/batch/validation, ValidateJobStatusUpdate). Queues and other
//! external controllers rely on these rules: a finished Job stays finished, and its counters never decrease.

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::Value;

use super::job_spec::is_indexed;
use super::{job_indexes, validate_not_negative};
use crate::field::FieldError;
use crate::rules::{Checks as _, Field, Fields, without_preexisting};

const COMPLETE: &str = "Complete";
const FAILED: &str = "Failed";
const FAILURE_TARGET: &str = "FailureTarget";
const CRITERIA_MET: &str = "SuccessCriteriaMet";

pub(super) fn validate(new: &Value, old: &Value) -> Vec<FieldError> {
    let spec = &new["spec"];
    let status = Field::of(new, "status");
    let old = Field::of(old, "status");
    if status.value == old.value {
        return Vec::new();
    }

    // A change of the spec can invalidate the stored status, and the controller corrects it field by field.
    let mut errors = without_preexisting(validate_state(spec, &status), || validate_state(spec, &old));
    errors.extend(validate_transition(spec, &status, &old));
    errors
}

pub(super) fn has_condition(status: &Value, type_: &str, value: &str) -> bool {
    status
        .list("conditions")
        .iter()
        .any(|condition| condition["type"] == type_ && condition["status"] == value)
}

fn is_true(status: &Field<'_>, type_: &str) -> bool {
    has_condition(status.value, type_, "True")
}

fn invalid_conditions(status: &Field<'_>, detail: &str) -> FieldError {
    // kube-apiserver omits the value.
    FieldError::invalid_struct(status.path.child("conditions"), detail, "")
}

fn validate_state(spec: &Value, status: &Field<'_>) -> Vec<FieldError> {
    let mut errors =
        validate_not_negative(status, &["active", "succeeded", "failed", "ready", "terminating"]);
    errors.extend(validate_uncounted(&status.get("uncountedTerminatedPods")));
    errors.extend(validate_conditions(spec, status));
    errors.extend(validate_completion_time(status));
    if is_true(status, COMPLETE) || is_true(status, FAILED) {
        errors.extend(validate_finished(spec, status));
    }
    errors.extend(validate_indexes(spec, status));

    let ready = status.get("ready");
    if ready.is_set() && ready.number() > status.value.number("active") {
        errors.push(ready.invalid("cannot set more ready pods than active"));
    }

    errors
}

fn validate_uncounted(uncounted: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for list in ["succeeded", "failed"] {
        for uid in uncounted.get(list).items() {
            if uid.is_empty() {
                errors.push(uid.invalid("must not be empty"));
            } else if !seen.insert(uid.text()) {
                errors.push(uid.duplicate());
            }
        }
    }

    errors
}

fn validate_conditions(spec: &Value, status: &Field<'_>) -> Vec<FieldError> {
    let complete = is_true(status, COMPLETE);
    let failed = is_true(status, FAILED);
    let failure_target = is_true(status, FAILURE_TARGET);
    let criteria_met = is_true(status, CRITERIA_MET);

    let rules = [
        (
            complete && failed,
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            complete && failure_target,
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            failed && !failure_target,
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !criteria_met,
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            criteria_met && failed,
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            criteria_met && failure_target,
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
        (
            complete && !criteria_met && spec.has("successPolicy"),
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
    ];

    rules
        .into_iter()
        .filter(|(is_violated, _)| *is_violated)
        .map(|(_, detail)| invalid_conditions(status, detail))
        .collect()
}

fn validate_completion_time(status: &Field<'_>) -> Vec<FieldError> {
    let completion = status.get("completionTime");
    let mut errors = match (completion.is_set(), is_true(status, COMPLETE)) {
        (true, false) => {
            vec![completion.invalid("cannot set completionTime when there is no Complete=True condition")]
        }
        (false, true) => vec![completion.required("completionTime is required for Complete jobs")],
        _ => Vec::new(),
    };

    if let Ok(start) = status.value.text("startTime").parse::<Timestamp>()
        && let Ok(end) = completion.text().parse::<Timestamp>()
        && end < start
    {
        errors.push(completion.invalid("must be equal to or after `startTime`"));
    }

    errors
}

fn validate_finished(spec: &Value, status: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for name in ["active", "terminating"] {
        let count = status.get(name);
        if count.number() > 0 {
            errors.push(count.invalid(format!("{name}>0 is invalid for finished job")));
        }
    }

    let start = status.get("startTime");
    let never_starts = spec.flag("suspend") && spec["completions"] == 0;
    if !start.is_set() && !never_starts {
        errors.push(start.required("startTime is required for finished job"));
    }

    let uncounted = status.get("uncountedTerminatedPods");
    if !uncounted.get("succeeded").is_empty() || !uncounted.get("failed").is_empty() {
        errors.push(uncounted.invalid("must be empty for finished job"));
    }

    errors
}

fn validate_indexes(spec: &Value, status: &Field<'_>) -> Vec<FieldError> {
    let completed = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    let is_per_index = spec.has("backoffLimitPerIndex");
    let mut errors = Vec::new();
    if !completed.is_empty() && !is_indexed(spec) {
        errors.push(
            completed.invalid("cannot set non-empty completedIndexes when non-indexed completion mode"),
        );
    }
    if failed.is_set() && !is_per_index {
        errors.push(failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null"));
    }

    let Some(completions) = spec["completions"].as_i64() else {
        return errors;
    };

    let completed_ranges = job_indexes::parse(completed.text(), completions);
    let failed_ranges = job_indexes::parse(failed.text(), completions);
    if let Err(error) = &completed_ranges {
        errors.push(completed.invalid(format!("error parsing completedIndexes: {error}")));
    }
    if is_per_index && let Err(error) = &failed_ranges {
        errors.push(failed.invalid(format!("error parsing failedIndexes: {error}")));
    }
    if let Ok(completed_ranges) = &completed_ranges
        && let Ok(failed_ranges) = &failed_ranges
        && let Some(index) = job_indexes::first_common(completed_ranges, failed_ranges)
    {
        errors.push(failed.invalid(format!(
            "failedIndexes and completedIndexes overlap at index: {index}"
        )));
    }

    errors
}

fn validate_transition(spec: &Value, status: &Field<'_>, old: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for type_ in [FAILED, COMPLETE, FAILURE_TARGET, CRITERIA_MET] {
        if is_true(old, type_) && !is_true(status, type_) {
            let terminal = if type_ == CRITERIA_MET { "" } else { "terminal " };
            errors.push(invalid_conditions(
                status,
                &format!("cannot disable the {terminal}{type_}=True condition"),
            ));
        }
    }
    if is_true(old, COMPLETE) && !is_true(old, CRITERIA_MET) && is_true(status, CRITERIA_MET) {
        let detail = "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions";
        errors.push(invalid_conditions(status, detail));
    }

    // Scaling down an elastic Job removes indexes that have succeeded.
    let is_elastic = is_indexed(spec) && spec["completions"] == spec["parallelism"];
    for (name, may_decrease) in [("failed", false), ("succeeded", is_elastic)] {
        let count = status.value.number(name);
        if count < old.value.number(name) && !may_decrease {
            let detail = format!("cannot decrease the {name} counter");
            errors.push(FieldError::invalid(status.path.child(name), count, detail));
        }
    }

    let completion = status.get("completionTime");
    if completion.is_set() && old.value.has("completionTime") {
        errors.extend(completion.check_unchanged(&old.value["completionTime"]));
    }

    let start = status.get("startTime");
    let is_resumed = is_true(old, "Suspended") && has_condition(status.value, "Suspended", "False");
    let is_immutable = old.value.has("startTime") && !spec.flag("suspend") && !is_resumed;
    if is_immutable && *start.value != old.value["startTime"] {
        errors.push(start.invalid("field is immutable for unsuspended job once set"));
    }

    errors
}
