//! Resources within a custom resource (`x-kubernetes-embedded-resource`).

use serde_json::{Map, Value, json};
use svcnet_api::kind::NameRule;
use svcnet_api::{FieldError, FieldPath, Fields, Kind, names, registry, schema};

use super::report::{Location, Report};
use super::shape::Shape;

/// TotalAnnotationSizeLimitB: over all keys and values.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Checks only that `apiVersion`, `kind` and `metadata` can be decoded.
    Types,
    Contents,
}

/// A built-in kind through which to access the schema of ObjectMeta, which is the same for all of them.
fn metadata_kind() -> Option<&'static Kind> {
    registry::by_kind("v1", "ConfigMap")
}

/// Emulates decoding into ObjectMeta and encoding again, and returns the unknown fields, as in `metadata.foo`.
/// Malformed metadata is left for validation to report.
pub(super) fn coerce_metadata(metadata: &mut Value) -> Vec<String> {
    let Some(kind) = metadata_kind() else {
        return Vec::new();
    };
    let mut object = json!({});
    object["metadata"] = if metadata.is_null() {
        json!({})
    } else {
        metadata.take()
    };

    let found = schema::check(kind, &object);
    if found.type_error.is_none() {
        schema::prune(kind, &mut object);
        if let Some(fields) = object["metadata"].as_object_mut() {
            fields.retain(|name, value| match value {
                Value::String(text) => !text.is_empty(),
                Value::Array(items) => !items.is_empty(),
                Value::Object(entries) => !entries.is_empty(),
                _ => name != "generation" || *value != 0,
            });
        }
    }

    *metadata = object["metadata"].take();
    found.unknown
}

/// Validates the embedded resources in a value, including the value itself.
pub(super) fn validate(shape: &Shape, value: &Value, at: &Location<'_>, depth: Depth, report: &mut Report) {
    if !shape.has_embedded || report.is_full() {
        return;
    }

    if shape.is_embedded
        && let Value::Object(fields) = value
    {
        validate_resource(fields, at, depth, report);
    }
    validate_below(shape, value, at, depth, report);
}

pub(super) fn validate_below(
    shape: &Shape,
    value: &Value,
    at: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    match (value, &shape.items) {
        (Value::Object(fields), _) => {
            for (name, value) in fields {
                if let Some(child) = shape.child(name) {
                    validate(child, value, &at.member(shape, name), depth, report);
                }
            }
        }
        (Value::Array(items), Some(shape)) => {
            for (index, item) in items.iter().enumerate() {
                validate(shape, item, &at.index(index), depth, report);
            }
        }
        _ => {}
    }
}

pub(super) fn validate_resource(
    fields: &Map<String, Value>,
    at: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    validate_type_name(fields, "apiVersion", api_version_problem, at, depth, report);
    validate_type_name(fields, "kind", kind_problem, at, depth, report);

    let Some(metadata) = fields.get("metadata") else {
        return;
    };
    let Some(kind) = metadata_kind() else { return };

    if let Some(error) = schema::check(kind, &json!({"metadata": metadata})).type_error {
        // Kubernetes decodes the metadata by itself, not as a field.
        let detail =
            error
                .replacen(".metadata.", ".", 1)
                .replacen("struct field ConfigMap.metadata", "value", 1);
        report.invalid(at.child("metadata"), metadata, detail);
    } else if depth == Depth::Contents {
        let at = at.field("metadata");
        validate_metadata(metadata, &at, report);
        validate_owners(metadata, &at, report);
    }
}

/// Validates `apiVersion` or `kind`. `find_problem` checks a text that is not empty.
fn validate_type_name(
    fields: &Map<String, Value>,
    name: &str,
    find_problem: fn(&str) -> Option<String>,
    at: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    match (fields.get(name), depth) {
        (None | Some(Value::String(_)), Depth::Types) => {}
        (None, _) => report.required(at.child(name), ""),
        (Some(value @ Value::String(text)), _) => {
            if text.is_empty() {
                report.invalid(at.child(name), value, "must not be empty");
            } else if let Some(detail) = find_problem(text) {
                report.invalid(at.child(name), value, detail);
            }
        }
        (Some(value), _) => report.invalid(at.child(name), value, "must be a string"),
    }
}

fn api_version_problem(api_version: &str) -> Option<String> {
    if api_version.matches('/').count() <= 1 {
        return None;
    }
    Some(format!("unexpected GroupVersion string: {api_version}"))
}

pub(crate) fn kind_problem(kind: &str) -> Option<String> {
    let problems = names::dns_label_1035(&kind.to_lowercase());
    if problems.is_empty() {
        return None;
    }

    let problems = problems.join(",");
    Some(format!(
        "may have mixed case, but should otherwise match: {problems}"
    ))
}

fn report_each(at: &Location<'_>, text: &str, problems: Vec<String>, report: &mut Report) {
    for problem in problems {
        report.push(FieldError::invalid(at.path(), text, problem));
    }
}

fn validate_metadata(metadata: &Value, at: &Location<'_>, report: &mut Report) {
    let prefix = metadata.text("generateName");
    if prefix != "." && prefix != ".." {
        let problems = names::object_name(NameRule::PathSegment, prefix, true);
        report_each(&at.field("generateName"), prefix, problems, report);
    }

    let name = metadata.text("name");
    report_each(&at.field("name"), name, names::path_segment(name), report);

    let namespace = metadata.text("namespace");
    if !namespace.is_empty() {
        report_each(
            &at.field("namespace"),
            namespace,
            names::dns_label(namespace),
            report,
        );
    }

    for (key, value) in metadata.entries("labels") {
        report_each(&at.field("labels"), key, names::qualified_name(key), report);
        report_each(&at.field("labels"), value, names::label_value(value), report);
    }

    let mut annotations_bytes = 0;
    for (key, value) in metadata.entries("annotations") {
        let problems = names::qualified_name(&key.to_lowercase());
        report_each(&at.field("annotations"), key, problems, report);
        annotations_bytes += key.len() + value.len();
    }

    let finalizers: Vec<&str> = metadata
        .list("finalizers")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for finalizer in &finalizers {
        let problems = names::qualified_name(finalizer);
        report_each(&at.field("finalizers"), finalizer, problems, report);
    }

    if annotations_bytes > ANNOTATIONS_BYTES_MAX {
        report.push(FieldError::too_long(
            at.child("annotations"),
            ANNOTATIONS_BYTES_MAX,
        ));
    }
    if finalizers.contains(&"orphan") && finalizers.contains(&"foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        report.invalid(at.child("finalizers"), &metadata["finalizers"], detail);
    }
    if metadata["generation"].as_i64().is_some_and(i64::is_negative) {
        report.invalid(
            at.child("generation"),
            &metadata["generation"],
            "must be greater than or equal to 0",
        );
    }
}

fn validate_owners(metadata: &Value, at: &Location<'_>, report: &mut Report) {
    let path: FieldPath = at.child("ownerReferences");
    let mut controller: Option<String> = None;
    for owner in metadata.list("ownerReferences") {
        let api_version = owner.text("apiVersion");
        if api_version.is_empty() || api_version.ends_with('/') || api_version.matches('/').count() > 1 {
            report.push(FieldError::invalid(
                path.child("apiVersion"),
                api_version,
                "version must not be empty",
            ));
        }

        for field in ["kind", "name", "uid"] {
            if owner.text(field).is_empty() {
                report.push(FieldError::invalid(path.child(field), "", "must not be empty"));
            }
        }

        if owner.flag("controller") {
            let name = format!("{}/{}", owner.text("kind"), owner.text("name"));
            let Some(first) = &controller else {
                controller = Some(name);
                continue;
            };

            let detail = format!(
                "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
            );
            // One error is enough: each prints the whole list.
            return report.invalid(path, &metadata["ownerReferences"], detail);
        }
    }
}
