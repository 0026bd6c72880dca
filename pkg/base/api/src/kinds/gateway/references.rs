//! References to Gateways and Services, which all routes have, and conditions.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{FieldDefault, check_count, is_gateway, rule_violation};
use crate::field::FieldError;
use crate::gateway::GROUP;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

const WEIGHT_MAX: i64 = 1_000_000;

pub(super) const DEFAULTS: &[FieldDefault] = &[
    ("spec.parentRefs[].group", || json!(GROUP)),
    ("spec.parentRefs[].kind", || json!("Gateway")),
    ("spec.rules[].backendRefs[].group", || json!("")),
    ("spec.rules[].backendRefs[].kind", || json!("Service")),
    ("spec.rules[].backendRefs[].weight", || json!(1)),
];

/// The status of a condition, for a column.
pub(super) fn condition_status(status: &Value, condition: &str) -> Value {
    status
        .list("conditions")
        .iter()
        .find(|found| found["type"] == condition)
        .map_or(Value::Null, |found| found["status"].clone())
}

pub(super) fn check_parents(spec: &Field<'_>) -> Vec<FieldError> {
    let parents = spec.get("parentRefs");
    let mut errors = check_count(&parents, 32);
    for parent in parents.items() {
        errors.extend(parent.get("name").check_required(names::path_segment));
        errors.extend(parent.get("namespace").check_optional(names::dns_label));
        errors.extend(parent.get("sectionName").check_optional(names::dns_subdomain));
        if parent.get("port").is_set() {
            errors.extend(parent.get("port").check_port());
        }
    }

    if has_duplicate_parents(&parents) {
        let rule = "sectionName or port must be unique when parentRefs includes 2 or more references to the same parent";
        errors.push(rule_violation(&parents, rule));
    }

    errors
}

fn has_duplicate_parents(parents: &Field<'_>) -> bool {
    let mut seen = HashSet::new();
    for parent in parents.items().filter(is_gateway) {
        let key = ["namespace", "name", "sectionName", "port"].map(|name| parent.value[name].clone());
        if !seen.insert(key) {
            return true;
        }
    }

    false
}

pub(super) fn check_backends(rule: &Field<'_>) -> Vec<FieldError> {
    let backends = rule.get("backendRefs");
    let mut errors = check_count(&backends, 16);
    for backend in backends.items() {
        errors.extend(check_backend(&backend));
        let weight = backend.get("weight");
        if !(0..=WEIGHT_MAX).contains(&weight.number()) {
            errors.push(weight.invalid(format!("must be between 0 and {WEIGHT_MAX}")));
        }
    }

    errors
}

/// Validates a reference to a Service, or to a backend kind of another controller.
pub(super) fn check_backend(backend: &Field<'_>) -> Vec<FieldError> {
    let mut errors = backend.get("name").check_required(names::path_segment);
    errors.extend(backend.get("namespace").check_optional(names::dns_label));

    let is_service = backend.get("group").is_empty() && matches!(backend.get("kind").text(), "" | "Service");
    if backend.get("port").is_set() {
        errors.extend(backend.get("port").check_port());
    } else if is_service {
        errors.push(rule_violation(backend, "Must have port for Service reference"));
    }

    errors
}
