//! Resources within a custom resource (`x-kubernetes-embedded-resource`).

use serde_json::{Map, Value};
use svcnet_model::names::NameRule;
use svcnet_model::{FieldError, FieldPath, Fields, names};

use crate::host::Host;
use crate::report::{Location, Report};
use crate::shape::Shape;

/// TotalAnnotationSizeLimitB: over all keys and values.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Checks only that `apiVersion`, `kind` and `metadata` can be decoded.
    Types,
    Contents,
}

/// Validates the embedded resources in a value, including the value itself.
pub(crate) fn validate(
    shape: &Shape,
    value: &Value,
    location: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    if !shape.has_embedded || report.is_full() {
        return;
    }

    if shape.is_embedded
        && let Value::Object(fields) = value
    {
        validate_resource(shape.host, fields, location, depth, report);
    }
    validate_children(shape, value, location, depth, report);
}

pub(crate) fn validate_children(
    shape: &Shape,
    value: &Value,
    location: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    match (value, &shape.items) {
        (Value::Object(fields), _) => {
            for (name, value) in fields {
                if let Some(child) = shape.child(name) {
                    validate(child, value, &location.member(shape, name), depth, report);
                }
            }
        }
        (Value::Array(items), Some(shape)) => {
            for (index, item) in items.iter().enumerate() {
                validate(shape, item, &location.index(index), depth, report);
            }
        }
        _ => {}
    }
}

pub(crate) fn validate_resource(
    host: &dyn Host,
    fields: &Map<String, Value>,
    location: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    validate_type_name(fields, "apiVersion", api_version_problem, location, depth, report);
    validate_type_name(fields, "kind", kind_problem, location, depth, report);

    let Some(metadata) = fields.get("metadata") else {
        return;
    };

    if let Some(detail) = host.metadata_error(metadata) {
        report.invalid(location.child("metadata"), metadata, detail);
    } else if depth == Depth::Contents {
        let location = location.field("metadata");
        validate_metadata(metadata, &location, report);
        validate_owners(metadata, &location, report);
    }
}

/// Validates `apiVersion` or `kind`. `find_problem` checks a text that is not empty.
fn validate_type_name(
    fields: &Map<String, Value>,
    name: &str,
    find_problem: fn(&str) -> Option<String>,
    location: &Location<'_>,
    depth: Depth,
    report: &mut Report,
) {
    match (fields.get(name), depth) {
        (None | Some(Value::String(_)), Depth::Types) => {}
        (None, _) => report.required(location.child(name), ""),
        (Some(value @ Value::String(text)), _) => {
            if text.is_empty() {
                report.invalid(location.child(name), value, "must not be empty");
            } else if let Some(detail) = find_problem(text) {
                report.invalid(location.child(name), value, detail);
            }
        }
        (Some(value), _) => report.invalid(location.child(name), value, "must be a string"),
    }
}

fn api_version_problem(api_version: &str) -> Option<String> {
    if api_version.matches('/').count() <= 1 {
        return None;
    }
    Some(format!("unexpected GroupVersion string: {api_version}"))
}

/// Why a text is not valid as a `kind`, if it is not.
pub fn kind_problem(kind: &str) -> Option<String> {
    let problems = names::dns_label_1035(&kind.to_lowercase());
    if problems.is_empty() {
        return None;
    }

    let problems = problems.join(",");
    Some(format!(
        "may have mixed case, but should otherwise match: {problems}"
    ))
}

fn report_each(location: &Location<'_>, text: &str, problems: Vec<String>, report: &mut Report) {
    for problem in problems {
        report.push(FieldError::invalid(location.path(), text, problem));
    }
}

fn validate_metadata(metadata: &Value, location: &Location<'_>, report: &mut Report) {
    let prefix = metadata.text("generateName");
    if prefix != "." && prefix != ".." {
        let problems = names::object_name(NameRule::PathSegment, prefix, true);
        report_each(&location.field("generateName"), prefix, problems, report);
    }

    let name = metadata.text("name");
    report_each(&location.field("name"), name, names::path_segment(name), report);

    let namespace = metadata.text("namespace");
    if !namespace.is_empty() {
        report_each(
            &location.field("namespace"),
            namespace,
            names::dns_label(namespace),
            report,
        );
    }

    for (key, value) in metadata.entries("labels") {
        report_each(&location.field("labels"), key, names::qualified_name(key), report);
        report_each(
            &location.field("labels"),
            value,
            names::label_value(value),
            report,
        );
    }

    let mut annotations_bytes = 0;
    for (key, value) in metadata.entries("annotations") {
        let problems = names::qualified_name(&key.to_lowercase());
        report_each(&location.field("annotations"), key, problems, report);
        annotations_bytes += key.len() + value.len();
    }

    let finalizers: Vec<&str> = metadata
        .list("finalizers")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for finalizer in &finalizers {
        let problems = names::qualified_name(finalizer);
        report_each(&location.field("finalizers"), finalizer, problems, report);
    }

    if annotations_bytes > ANNOTATIONS_BYTES_MAX {
        report.push(FieldError::too_long(
            location.child("annotations"),
            ANNOTATIONS_BYTES_MAX,
        ));
    }
    if finalizers.contains(&"orphan") && finalizers.contains(&"foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        report.invalid(location.child("finalizers"), &metadata["finalizers"], detail);
    }
    if metadata["generation"].as_i64().is_some_and(i64::is_negative) {
        report.invalid(
            location.child("generation"),
            &metadata["generation"],
            "must be greater than or equal to 0",
        );
    }
}

fn validate_owners(metadata: &Value, location: &Location<'_>, report: &mut Report) {
    let path: FieldPath = location.child("ownerReferences");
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
                "Only one reference can have Controller set to true. Found \"true\" in references for \
                 {first} and {name}"
            );
            // One error is enough: each prints the whole list.
            report.invalid(path, &metadata["ownerReferences"], detail);
            return;
        }
    }
}
