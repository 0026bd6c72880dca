//! Event.

pub(crate) mod view;

use std::time::Duration;

use serde_json::Value;

use crate::columns;
use crate::field::{FieldError, FieldPath};
use crate::kind::Kind;
use crate::names;
use crate::rules::{Field, Fields, check_text};

/// Maximum lengths in bytes of `reportingInstance`, `action` and `reason`, and of the message, if `eventTime`
/// is set (Kubernetes, pkg/apis/core/validation/events.go).
const SHORT_FIELD_MAX: usize = 128;
const MESSAGE_MAX: usize = 1024;

pub(crate) const KIND: Kind = Kind {
    kind: "Event",
    plural: "events",
    singular: "event",
    short_names: &["ev"],
    selectable_fields: &[
        "involvedObject.kind",
        "involvedObject.namespace",
        "involvedObject.name",
        "involvedObject.uid",
        "involvedObject.apiVersion",
        "involvedObject.resourceVersion",
        "involvedObject.fieldPath",
        "reason",
        "reportingComponent",
        "source",
        "type",
    ],
    columns: &columns::EVENT,
    validate,
    create_on_update: true,
    // The default of kube-apiserver's `--event-ttl`.
    lifetime: Some(Duration::from_secs(60 * 60)),
    ..Kind::BASE
};

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let event_namespace = new["metadata"].text("namespace");
    let involved = Field::of(new, "involvedObject").get("namespace");
    let has_time = time_is_set(new, "eventTime");
    // Events about cluster-scoped objects are in `default`. Newer recorders may also use a namespace other
    // than the object's.
    let matches = match involved.text() {
        "" => event_namespace == "default" || (has_time && event_namespace == "kube-system"),
        namespace => has_time || event_namespace == namespace,
    };

    let mut errors = Vec::new();
    if !matches {
        let detail = "does not match event.namespace";
        errors.push(FieldError::invalid(
            involved.path.clone(),
            involved.text(),
            detail,
        ));
    }

    if has_time {
        errors.extend(validate_with_event_time(new));
    }

    errors
}

/// Further rules for recorders that set `eventTime`.
fn validate_with_event_time(event: &Value) -> Vec<FieldError> {
    // These recorders write events.k8s.io, and errors use its field names.
    let path = FieldPath::new("reportingController");
    let controller = event.text("reportingComponent");
    let mut errors = Vec::new();
    if controller.is_empty() {
        errors.push(FieldError::required(path.clone(), ""));
    }
    errors.extend(check_text(&path, controller, names::qualified_name));

    let required = ["reportingInstance", "action", "reason"];
    for name in required {
        let field = Field::of(event, name);
        if field.is_empty() {
            errors.push(field.required(""));
        }
    }

    for name in required {
        errors.extend(check_length(&Field::of(event, name), SHORT_FIELD_MAX));
    }
    errors.extend(check_length(&Field::of(event, "message"), MESSAGE_MAX));

    errors
}

fn check_length(field: &Field<'_>, max: usize) -> Option<FieldError> {
    if field.text().len() <= max {
        return None;
    }
    Some(field.invalid_without_value(&format!("can have at most {max} characters")))
}

/// Whether a time is present and not Go's zero time.
fn time_is_set(event: &Value, field: &str) -> bool {
    !matches!(
        event.text(field),
        "" | "0001-01-01T00:00:00Z" | "0001-01-01T00:00:00.000000Z"
    )
}

/// Validates the count of a repeated Event.
fn validate_series(event: &Value) -> Vec<FieldError> {
    let series = Field::of(event, "series");
    let mut errors = Vec::new();
    if !series.is_set() {
        return errors;
    }

    if series.value.number("count") < 2 {
        errors.push(FieldError::invalid(
            series.path.child("count"),
            "",
            "should be at least 2",
        ));
    }

    if !time_is_set(series.value, "lastObservedTime") {
        errors.push(series.get("lastObservedTime").required(""));
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(namespace: &str, involved: Value) -> Value {
        json!({
            "metadata": {"name": "a.1", "namespace": namespace},
            "involvedObject": {"namespace": involved},
        })
    }

    #[test]
    fn an_event_is_in_the_namespace_of_its_object() {
        assert!(KIND.validate(&event("a", json!("a")), None).is_empty());
        assert!(KIND.validate(&event("default", Value::Null), None).is_empty());
        assert_eq!(
            KIND.validate(&event("a", json!("b")), None)[0].to_string(),
            "involvedObject.namespace: Invalid value: \"b\": does not match event.namespace"
        );
    }

    #[test]
    fn an_event_with_a_time_names_its_reporter() {
        let mut event = json!({
            "metadata": {"name": "a.1", "namespace": "a"},
            "involvedObject": {"namespace": "b"},
            "eventTime": "2026-01-01T00:00:00.000000Z",
            "reportingComponent": "example.com/c",
            "reportingInstance": "c-1",
            "action": "Start",
            "reason": "Started",
        });

        assert_eq!(KIND.validate(&event, None), []);

        event["action"] = "".into();
        event["message"] = "x".repeat(1025).into();
        let errors: Vec<String> = KIND.messages(&event, None);
        assert_eq!(
            errors,
            [
                "action: Required value",
                "message: Invalid value: \"\": can have at most 1024 characters"
            ]
        );
    }
}
