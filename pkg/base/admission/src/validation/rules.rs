//! The rules and match conditions that webhooks, policies and bindings have in common.

use std::collections::HashSet;

use svcnet_api::{FieldError, names};

use super::field::Field;
use crate::expression::{Compiler, Purpose};

const CONDITIONS_MAX: usize = 64;

pub(super) fn validate_rule(rule: &Field<'_>) {
    let mut seen = HashSet::new();
    for name in rule.get("resourceNames").items() {
        name.check(names::path_segment);
        if !seen.insert(name.text()) {
            name.duplicate();
        }
    }

    let operations = rule.get("operations");
    validate_list(&operations, "operations");
    for operation in operations.items() {
        operation.check_supported(&["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
    }

    validate_list(&rule.get("apiGroups"), "API groups");
    let versions = rule.get("apiVersions");
    validate_list(&versions, "API versions");
    for version in versions.items().filter(|version| version.text().is_empty()) {
        version.required("");
    }

    validate_resources(&rule.get("resources"));
    rule.get("scope").check_supported(&["*", "Cluster", "Namespaced"]);
}

fn validate_list(list: &Field<'_>, noun: &str) {
    match list.list().len() {
        0 => list.required(""),
        2.. if list.contains("*") => {
            list.invalid(&format!("if '*' is present, must not specify other {noun}"))
        }
        _ => {}
    }
}

fn validate_resources(resources: &Field<'_>) {
    if resources.list().is_empty() {
        resources.required("");
    }

    let mut wildcards = HashSet::new();
    // kube-apiserver considers only the last entry without a subresource.
    let mut ends_with_name = false;
    for entry in resources.items() {
        let text = entry.text();
        match text.split_once('/') {
            None if text.is_empty() => entry.required(""),
            None => ends_with_name = text != "*",
            Some((resource, subresource)) => {
                for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                    if wildcards.contains(wildcard.as_str()) {
                        entry.invalid(&format!("if '{wildcard}' is present, must not specify {text}"));
                    }
                }
                wildcards.insert(text);
            }
        }
    }

    if resources.list().len() > 1 && resources.contains("*/*") {
        resources.invalid("if '*/*' is present, must not specify other resources");
    }
    if ends_with_name && resources.contains("*") {
        resources.invalid("if '*' is present, must not specify other resources without subresources");
    }
}

pub(super) fn validate_conditions(conditions: &Field<'_>, compiler: &Compiler) {
    let count = conditions.list().len();
    if count > CONDITIONS_MAX {
        conditions.report(FieldError::too_many(
            conditions.path.clone(),
            count,
            CONDITIONS_MAX,
        ));
    }

    let mut seen = HashSet::new();
    for condition in conditions.items() {
        let expression = condition.get("expression");
        let compiled = compiler.compile(expression.text().trim(), Purpose::Condition);
        expression.check_expression(&compiled, "");

        let name = condition.get("name");
        name.check_required(names::qualified_name);
        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate();
        }
    }
}
