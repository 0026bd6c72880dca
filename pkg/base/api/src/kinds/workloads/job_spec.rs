//! The spec of a Job, which a CronJob contains as a template.

use serde_json::Value;

use super::{job_policies, validate_not_negative};
use crate::field::FieldError;
use crate::kinds::pod::template;
use crate::rules::{Checks as _, Field, Fields};

const COUNTS: [&str; 7] = [
    "parallelism",
    "completions",
    "activeDeadlineSeconds",
    "backoffLimit",
    "ttlSecondsAfterFinished",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
];
const MANAGER_BYTES_MAX: usize = 63;
/// kube-apiserver's limits on Indexed Jobs, which bound the size of the index lists in the status.
const INDEXES_MAX: i64 = 100_000;
/// The stricter limit for a Job that tracks failures per index and has more than [`INDEXES_MAX`] completions.
const INDEXES_MAX_OF_LARGE_JOB: i64 = 10_000;

/// `validateJobSpec`
pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_not_negative(spec, &COUNTS);
    errors.extend(validate_mode(spec));
    errors.extend(validate_manager(&spec.get("managedBy")));
    errors.extend(job_policies::validate_failure_policy(spec));

    // A failure policy needs the final state of a pod before it is replaced.
    let has_failure_policy = spec.value.has("podFailurePolicy");
    let replacements: &[&str] = if has_failure_policy {
        &["Failed"]
    } else {
        &["Failed", "TerminatingOrFailed"]
    };
    errors.extend(
        spec.get("podReplacementPolicy")
            .check_optional_one_of(replacements),
    );

    let pod = spec.get("template");
    errors.extend(template::validate(&pod));

    let restarts = pod.get("spec").get("restartPolicy");
    match restarts.text() {
        "" | "Always" => errors.push(restarts.required("valid values: \"OnFailure\", \"Never\"")),
        "OnFailure" if has_failure_policy => {
            errors.push(restarts.invalid("only \"Never\" is supported when podFailurePolicy is specified"));
        }
        _ => errors.extend(restarts.check_optional_one_of(&["OnFailure", "Never"])),
    }

    errors
}

fn validate_manager(manager: &Field<'_>) -> Vec<FieldError> {
    if !manager.is_set() {
        return Vec::new();
    }

    let mut errors = manager.check_domain_prefixed_path();
    if manager.text().len() > MANAGER_BYTES_MAX {
        errors.push(FieldError::too_long(manager.path.clone(), MANAGER_BYTES_MAX));
    }
    errors
}

fn validate_mode(spec: &Field<'_>) -> Vec<FieldError> {
    let mode = spec.get("completionMode");
    let mut errors = Vec::from_iter(mode.check_optional_one_of(&["NonIndexed", "Indexed"]));

    let per_index = spec.get("backoffLimitPerIndex");
    let failed = spec.get("maxFailedIndexes");
    if failed.is_set() && !per_index.is_set() {
        errors.push(per_index.required("when maxFailedIndexes is specified"));
    }

    if is_indexed(spec.value) {
        errors.extend(validate_indexed(spec));
    } else {
        for field in [per_index, failed, spec.get("successPolicy")] {
            if field.is_set() {
                errors.push(field.invalid("requires indexed completion mode"));
            }
        }
    }

    errors
}

/// Whether each Pod of a Job has a completion index.
pub(super) fn is_indexed(spec: &Value) -> bool {
    spec.text("completionMode") == "Indexed"
}

fn validate_indexed(spec: &Field<'_>) -> Vec<FieldError> {
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let failed = spec.get("maxFailedIndexes");

    let mut errors = Vec::from_iter(check_at_most(
        &parallelism,
        INDEXES_MAX,
        " when completion mode is Indexed",
    ));
    errors.extend(check_at_most(&failed, INDEXES_MAX, ""));
    if !completions.is_set() {
        errors.push(completions.required("when completion mode is Indexed"));
        return errors;
    }
    if failed.is_set() && failed.number() > completions.number() {
        errors.push(failed.invalid("must be less than or equal to completions"));
    }

    if completions.number() > INDEXES_MAX && spec.value.has("backoffLimitPerIndex") {
        if !failed.is_set() {
            errors.push(failed.required(&format!(
                "must be specified when completions is above {INDEXES_MAX}"
            )));
        }
        let condition =
            format!(" when completions are above {INDEXES_MAX} and used with backoff limit per index");
        errors.extend(check_at_most(&parallelism, INDEXES_MAX_OF_LARGE_JOB, &condition));
        errors.extend(check_at_most(&failed, INDEXES_MAX_OF_LARGE_JOB, &condition));
    }

    let policy = spec.get("successPolicy");
    if policy.is_set() {
        errors.extend(job_policies::validate_success_policy(
            &policy,
            completions.number(),
        ));
    }

    errors
}

/// `condition` is appended to the message.
fn check_at_most(field: &Field<'_>, max: i64, condition: &str) -> Option<FieldError> {
    if field.number() <= max {
        return None;
    }
    Some(field.invalid(format!("must be less than or equal to {max}{condition}")))
}
