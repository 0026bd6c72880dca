//! The policies of a Job: `podFailurePolicy` and `successPolicy`.

use std::collections::HashSet;

use serde_json::Value;

use super::job_indexes;
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, objects, set_default};

// The limits are kube-apiserver's.
const RULES_MAX: usize = 20;
const PATTERNS_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const INDEXES_BYTES_MAX: usize = 64 * 1024;

pub(super) fn default(spec: &mut Value) {
    for rule in objects(spec.pointer_mut("/podFailurePolicy/rules")) {
        for pattern in objects(rule.get_mut("onPodConditions")) {
            set_default(pattern, "status", "True");
        }
    }
}

pub(super) fn validate_failure_policy(spec: &Field<'_>) -> Vec<FieldError> {
    let pod = &spec.value["template"]["spec"];
    let containers: HashSet<&str> = pod
        .list("containers")
        .iter()
        .chain(pod.list("initContainers"))
        .map(|container| container.text("name"))
        .collect();

    let rules = spec.get("podFailurePolicy").get("rules");
    let mut errors = Vec::from_iter(rules.check_count(RULES_MAX));
    for rule in rules.items() {
        let action = rule.get("action");
        errors.extend(check_choice(
            &action,
            &["Count", "FailIndex", "FailJob", "Ignore"],
        ));
        if action.text() == "FailIndex" && !spec.value.has("backoffLimitPerIndex") {
            errors.push(action.invalid("requires the backoffLimitPerIndex to be set"));
        }

        let codes = rule.get("onExitCodes");
        let patterns = rule.get("onPodConditions");
        if codes.is_set() {
            errors.extend(validate_exit_codes(&codes, &containers));
        }
        errors.extend(patterns.check_count(PATTERNS_MAX));
        for pattern in patterns.items() {
            errors.extend(pattern.get("type").check(names::qualified_name));
            errors.extend(check_choice(
                &pattern.get("status"),
                &["False", "True", "Unknown"],
            ));
        }

        let detail = match (codes.is_set(), patterns.is_empty()) {
            (false, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            (true, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            _ => continue,
        };
        // kube-apiserver omits the value.
        errors.push(FieldError::invalid_struct(rule.path, detail, ""));
    }

    errors
}

/// Like [`Field::check_required_one_of`], but the error about a missing value lists the valid ones.
fn check_choice(field: &Field<'_>, known: &[&str]) -> Option<FieldError> {
    if field.is_empty() {
        return Some(field.required(&format!("valid values: [\"{}\"]", known.join("\" \""))));
    }
    field.check_required_one_of(known)
}

fn validate_exit_codes(codes: &Field<'_>, containers: &HashSet<&str>) -> Vec<FieldError> {
    let operator = codes.get("operator");
    let container = codes.get("containerName");
    let values = codes.get("values");

    let mut errors = Vec::from_iter(check_choice(&operator, &["In", "NotIn"]));
    if container.is_set() && !containers.contains(container.text()) {
        errors.push(
            container.invalid("must be one of the container or initContainer names in the pod template"),
        );
    }

    if values.is_empty() {
        errors.push(values.invalid("at least one value is required"));
    }
    errors.extend(values.check_count(EXIT_CODES_MAX));
    if operator.text() == "In" {
        for value in values.items() {
            if value.number() == 0 {
                errors.push(value.invalid("must not be 0 for the In operator"));
            }
        }
    }

    errors.extend(values.duplicates());
    if !values.items().map(|value| value.number()).is_sorted() {
        errors.push(values.invalid("must be ordered"));
    }

    errors
}

pub(super) fn validate_success_policy(policy: &Field<'_>, completions: i64) -> Vec<FieldError> {
    let rules = policy.get("rules");
    let mut errors = Vec::from_iter(rules.check_count(RULES_MAX));
    if rules.is_empty() {
        errors
            .push(rules.required("at least one rules must be specified when the successPolicy is specified"));
    }
    errors.extend(
        rules
            .items()
            .flat_map(|rule| validate_success_rule(&rule, completions)),
    );

    errors
}

fn validate_success_rule(rule: &Field<'_>, completions: i64) -> Vec<FieldError> {
    let indexes = rule.get("succeededIndexes");
    let count = rule.get("succeededCount");
    if !indexes.is_set() && !count.is_set() {
        return vec![rule.required("at least one of succeededCount or succeededIndexes must be specified")];
    }

    let mut errors = Vec::new();
    if indexes.text().len() > INDEXES_BYTES_MAX {
        errors.push(FieldError::too_long(indexes.path.clone(), INDEXES_BYTES_MAX));
    }
    let ranges = match job_indexes::parse(indexes.text(), completions) {
        Ok(ranges) => ranges,
        Err(error) => {
            errors.push(indexes.invalid(format!("error parsing succeededIndexes: {error}")));
            Vec::new()
        }
    };

    errors.extend(count.check_not_negative());
    if count.is_set() && count.number() > completions {
        errors.push(count.invalid(format!(
            "must be less than or equal to {completions} (the number of specified completions)"
        )));
    }

    let index_count = job_indexes::count(&ranges);
    if indexes.is_set() && count.is_set() && count.number() > index_count {
        let meaning = "the number of indexes in the specified succeededIndexes field";
        errors.push(count.invalid(format!("must be less than or equal to {index_count} ({meaning})")));
    }

    errors
}
