//! The snapshot, claim or other object that a new volume is filled from. A claim specifies it in
//! `dataSource`, in the newer `dataSourceRef`, or in both (pkg/api/persistentvolumeclaim/util.go).

use serde_json::{Value, json};

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

const SOURCE: &str = "dataSource";
const REFERENCE: &str = "dataSourceRef";
const CLAIM: &str = "PersistentVolumeClaim";

/// Drops the sources that Kubernetes ignores, and sets both fields. `old` is the stored spec, or null.
pub(super) fn default(spec: &mut Value, old: &Value) {
    // The feature gate CrossNamespaceVolumeDataSource is off by default.
    if has_namespace(spec) && !old.has(REFERENCE) {
        remove(spec, REFERENCE);
    }

    // Only `dataSourceRef` can refer to other kinds.
    let source = &spec[SOURCE];
    let is_supported = matches!(
        (source.text("apiGroup"), source.text("kind")),
        ("", CLAIM) | ("snapshot.storage.k8s.io", "VolumeSnapshot")
    );
    if !is_supported && !spec.has(REFERENCE) && !old.has(SOURCE) && !old.has(REFERENCE) {
        remove(spec, SOURCE);
    }

    mirror(spec);
}

/// Copies the field that is set to the one that is not.
pub(super) fn mirror(spec: &mut Value) {
    let (from, to) = match (spec.has(SOURCE), spec.has(REFERENCE)) {
        (true, false) => (SOURCE, REFERENCE),
        (false, true) if !has_namespace(spec) => (REFERENCE, SOURCE),
        _ => return,
    };

    let mut copy = spec[from].clone();
    remove(&mut copy, "namespace");
    spec[to] = copy;
}

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let source = spec.get(SOURCE);
    let reference = spec.get(REFERENCE);
    let mut errors = validate_reference(&source);
    errors.extend(validate_reference(&reference));
    if !source.is_set() || !reference.is_set() {
        return errors;
    }

    let is_same = ["apiGroup", "kind", "name"]
        .iter()
        .all(|field| source.value[field] == reference.value[field]);
    let detail = if has_namespace(spec.value) {
        "may not be specified when dataSourceRef.namespace is specified"
    } else if !is_same {
        "must match dataSourceRef"
    } else {
        return errors;
    };

    // kube-apiserver prints an empty object as the value.
    errors.push(FieldError::invalid(spec.path.clone(), json!({}), detail));
    errors
}

fn validate_reference(reference: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if !reference.is_set() {
        return errors;
    }

    for name in ["name", "kind"] {
        let field = reference.get(name);
        if field.is_empty() {
            errors.push(field.required(""));
        }
    }

    let group = reference.get("apiGroup");
    let kind = reference.value.text("kind");
    if group.is_empty() && kind != CLAIM {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(reference.path.clone(), kind, detail));
    }

    errors.extend(group.check_optional(names::dns_subdomain));
    errors.extend(reference.get("namespace").check_optional(names::dns_label));
    errors
}

fn has_namespace(spec: &Value) -> bool {
    !spec[REFERENCE].text("namespace").is_empty()
}

fn remove(object: &mut Value, field: &str) {
    if let Value::Object(fields) = object {
        fields.remove(field);
    }
}
