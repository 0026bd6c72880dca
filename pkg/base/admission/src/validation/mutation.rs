//! Validates MutatingAdmissionPolicies and their bindings.

use svcnet_api::FieldError;

use super::field::Field;
use super::policy::{validate_constraints, validate_declarations, validate_references};
use crate::expression::{Compiler, Purpose};

/// A deletion has no object to mutate.
const OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];

pub(super) fn validate(spec: &Field<'_>) {
    validate_constraints(spec);
    validate_operations(&spec.get("matchConstraints"));
    let Some(compiler) = validate_declarations(spec) else {
        return;
    };

    let mutations = spec.get("mutations");
    if mutations.list().is_empty() {
        mutations.required("mutations must contain at least one item");
    }
    for mutation in mutations.items() {
        validate_mutation(&mutation, &compiler);
    }

    let reinvocation = spec.get("reinvocationPolicy");
    match reinvocation.text() {
        "" => reinvocation.required(""),
        _ => reinvocation.check_supported(&["IfNeeded", "Never"]),
    }
}

pub(super) fn validate_binding(spec: &Field<'_>) {
    validate_references(spec);
    validate_operations(&spec.get("matchResources"));
}

fn validate_operations(resources: &Field<'_>) {
    let rules = resources.get("resourceRules");
    for rule in rules.items() {
        for operation in rule.get("operations").items() {
            if !OPERATIONS.contains(&operation.text()) {
                // kube-apiserver omits the indices.
                let path = rules.path.child("operations");
                rules.report(FieldError::not_supported(path, operation.text(), &OPERATIONS));
            }
        }
    }
}

fn validate_mutation(mutation: &Field<'_>, compiler: &Compiler) {
    let patch_type = mutation.get("patchType");
    let name = patch_type.text();
    let (field, other_field, purpose) = match name {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", Purpose::ApplyConfiguration),
        "JSONPatch" => ("jsonPatch", "applyConfiguration", Purpose::JsonPatch),
        "" => return patch_type.required(""),
        _ => return patch_type.check_supported(&["ApplyConfiguration", "JSONPatch"]),
    };

    let patch = mutation.get(field);
    let expression = patch.get("expression");
    let source = expression.text().trim();
    if !patch.is_set() {
        patch.required(&format!("must be specified when patchType is {name}"));
    } else if source.is_empty() {
        expression.required("");
    } else if let Err(error) = compiler.compile(source, purpose).program {
        expression.invalid_part(source, &error.to_string());
    }

    let unused = mutation.get(other_field);
    if unused.is_set() {
        let detail = format!("must not be specified when patchType is {name}");
        unused.invalid_part(&format!("{{{other_field}}}"), &detail);
    }
}
