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
    /// Only that `apiVersion`, `kind` and `metadata` can be decoded.
    Types,
    Contents,
}

/// Any built-in kind provides the schema of ObjectMeta.
fn carrier() -> Option<&'static Kind> {
    registry::by_kind("v1", "ConfigMap")
}

/// Emulates decoding into ObjectMeta and encoding again, and returns the unknown fields, as in `metadata.foo`.
/// Malformed metadata is left for validation to report.
pub(super) fn coerce_metadata(metadata: &mut Value) -> Vec<String> {
    let Some(kind) = carrier() else { return Vec::new() };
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
    if let (true, Value::Object(fields)) = (shape.is_embedded, value) {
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
    for name in ["apiVersion", "kind"] {
        match (fields.get(name), depth) {
            (None | Some(Value::String(_)), Depth::Types) => {}
            (None, _) => report.required(at.child(name), ""),
            (Some(value @ Value::String(text)), _) => {
                if let Some(detail) = type_name_problem(name, text) {
                    report.invalid(at.child(name), value, detail);
                }
            }
            (Some(value), _) => report.invalid(at.child(name), value, "must be a string"),
        }
    }

    let (Some(metadata), Some(kind)) = (fields.get("metadata"), carrier()) else {
        return;
    };
    if let Some(error) = schema::check(kind, &json!({"metadata": metadata})).type_error {
        // Kubernetes decodes the metadata by itself, not as a field.
        let error = error.replacen(".metadata.", ".", 1);
        let error = error.replacen("struct field ConfigMap.metadata", "value", 1);
        report.invalid(at.child("metadata"), metadata, error);
    } else if depth == Depth::Contents {
        let at = at.field("metadata");
        validate_metadata(metadata, &at, report);
        validate_owners(metadata, &at, report);
    }
}

fn type_name_problem(field: &str, text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("must not be empty".to_string());
    }
    if field == "apiVersion" {
        return (text.matches('/').count() > 1).then(|| format!("unexpected GroupVersion string: {text}"));
    }
    let problems = names::dns_label_1035(&text.to_lowercase());
    (!problems.is_empty()).then(|| {
        format!(
            "may have mixed case, but should otherwise match: {}",
            problems.join(",")
        )
    })
}

fn validate_metadata(metadata: &Value, at: &Location<'_>, report: &mut Report) {
    let mut check = |field: &str, text: &str, problems: Vec<String>| {
        for problem in problems {
            report.push(FieldError::invalid(at.child(field), text, problem));
        }
    };
    let prefix = metadata.text("generateName");
    if prefix != "." && prefix != ".." {
        check(
            "generateName",
            prefix,
            names::object_name(NameRule::PathSegment, prefix, true),
        );
    }
    check(
        "name",
        metadata.text("name"),
        names::path_segment(metadata.text("name")),
    );
    let namespace = metadata.text("namespace");
    if !namespace.is_empty() {
        check("namespace", namespace, names::dns_label(namespace));
    }

    for (key, value) in metadata["labels"].as_object().into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        check("labels", key, names::qualified_name(key));
        check("labels", value, names::label_value(value));
    }
    let mut annotations_bytes = 0;
    for (key, value) in metadata["annotations"].as_object().into_iter().flatten() {
        check("annotations", key, names::qualified_name(&key.to_lowercase()));
        annotations_bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    let finalizers: Vec<&str> = metadata
        .list("finalizers")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for finalizer in &finalizers {
        check("finalizers", finalizer, names::qualified_name(finalizer));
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
