//! Events of `events.k8s.io/v1`: the core group's Events with other field names. They are stored in the core
//! group's form and converted for clients (Kubernetes, pkg/apis/events/v1/conversion.go).

use serde_json::Value;

use super::{time_is_set, validate_series};
use crate::columns;
use crate::field::{FieldError, FieldPath};
use crate::kind::{Conversion, Kind};
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "events.k8s.io",
    selectable_fields: &[
        "reason",
        "regarding.apiVersion",
        "regarding.fieldPath",
        "regarding.kind",
        "regarding.name",
        "regarding.namespace",
        "regarding.resourceVersion",
        "regarding.uid",
        "reportingController",
        "type",
    ],
    columns: &columns::EVENT,
    validate,
    conversion: Some(Conversion {
        to_stored: to_core,
        to_served: from_core,
    }),
    ..super::KIND
};

/// The fields that this group renames, as pairs of the core group's name and this group's.
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

/// Fields that an update through this group cannot change, with the core group's names.
const IMMUTABLE: [&str; 13] = [
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];

/// Converts an Event of this group to the core group's form.
pub(crate) fn to_core(event: Value) -> Value {
    let mut event = rename_fields(event, Group::Core);
    let is_synthesized = first_seen(&event).is_some_and(|time| event["eventTime"] == time);
    if is_synthesized {
        event["eventTime"] = Value::Null;
    }
    event
}

/// Converts an Event of the core group to this group's form.
///
/// `eventTime` is a required field here, but older recorders leave it empty. Generated clients, such as
/// Kubernetes' Python client, refuse a whole list with such an Event, so it gets the time of its first
/// occurrence.
pub(crate) fn from_core(mut event: Value) -> Value {
    if event.get("eventTime").is_none_or(Value::is_null)
        && let Some(time) = first_seen(&event)
    {
        event["eventTime"] = time.into();
    }
    rename_fields(event, Group::Events)
}

/// The time of the first occurrence, for an older recorder's Event in the core group's form. `None` for
/// Events of newer recorders, which must set `eventTime` and these fields.
fn first_seen(event: &Value) -> Option<String> {
    let recorder_fields = ["reportingComponent", "reportingInstance", "action"];
    let times = [event.text("firstTimestamp"), event.text("lastTimestamp")];
    if recorder_fields.iter().all(|name| !event.text(name).is_empty())
        && times.iter().all(|time| time.is_empty())
    {
        return None;
    }

    let created = event["metadata"].text("creationTimestamp");
    let time = times.into_iter().chain([created]).find(|time| !time.is_empty())?;
    let seconds = time.strip_suffix('Z')?;
    Some(format!("{seconds}.000000Z"))
}

#[derive(Clone, Copy)]
enum Group {
    Core,
    Events,
}

impl Group {
    fn api_version(self) -> &'static str {
        match self {
            Self::Core => "v1",
            Self::Events => "events.k8s.io/v1",
        }
    }

    /// Translates a field name of the other group to this one. `None` if both use the same name.
    fn field_name(self, other: &str) -> Option<&'static str> {
        RENAMED_FIELDS.into_iter().find_map(|(core, events)| match self {
            Self::Core if events == other => Some(core),
            Self::Events if core == other => Some(events),
            _ => None,
        })
    }
}

/// Converts the field names and the `apiVersion` of an Event to the `target` group.
fn rename_fields(event: Value, target: Group) -> Value {
    let Value::Object(fields) = event else {
        return event;
    };

    let fields = fields.into_iter().map(|(name, value)| {
        if name == "apiVersion" {
            return (name, target.api_version().into());
        }
        match target.field_name(&name) {
            Some(translated) => (translated.to_string(), value),
            None => (name, value),
        }
    });
    Value::Object(fields.collect())
}

/// Rules of this group beyond the core group's (`ValidateEventCreate`, `ValidateEventUpdate`). Takes Events
/// in the core group's form, and errors use its field names.
fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let Some(old) = old else {
        return validate_new(new);
    };

    let mut errors = Vec::new();
    if new["series"] != old["series"] {
        errors.extend(validate_series(new));
    }

    for name in IMMUTABLE {
        if !is_zero_value(&new[name]) || !is_zero_value(&old[name]) {
            errors.extend(Field::of(new, name).check_unchanged(&old[name]));
        }
    }

    errors
}

/// Whether Go would decode the field as its zero value.
fn is_zero_value(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.is_empty(),
        value => value.is_null() || value == "" || value == 0,
    }
}

fn validate_new(event: &Value) -> Vec<FieldError> {
    let mut errors = validate_series(event);
    if !time_is_set(event, "eventTime") {
        errors.push(Field::of(event, "eventTime").required(""));
    }

    let type_ = event.text("type");
    if !matches!(type_, "Normal" | "Warning") {
        let detail = format!("has invalid value: {type_}");
        errors.push(FieldError::invalid(FieldPath::new("type"), "", detail));
    }

    let source = &event["source"];
    let deprecated = [
        ("firstTimestamp", time_is_set(event, "firstTimestamp")),
        ("lastTimestamp", time_is_set(event, "lastTimestamp")),
        ("count", event.number("count") != 0),
        (
            "source",
            !(source.text("component").is_empty() && source.text("host").is_empty()),
        ),
    ];
    for (name, is_set) in deprecated {
        if is_set {
            errors.push(FieldError::invalid(FieldPath::new(name), "", "needs to be unset"));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn core_event() -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": "a.1", "namespace": "x"},
            "involvedObject": {"kind": "Pod", "name": "a", "namespace": "x"},
            "related": {"kind": "Node"},
            "reason": "Started",
            "message": "it runs",
            "type": "Normal",
            "action": "Start",
            "source": {"component": "c", "host": "n1"},
            "firstTimestamp": "2026-01-01T00:00:00Z",
            "lastTimestamp": "2026-01-01T00:00:01Z",
            "count": 2,
            "eventTime": null,
            "series": {"count": 3, "lastObservedTime": "2026-01-01T00:00:02.000000Z"},
            "reportingComponent": "example.com/c",
            "reportingInstance": "c-1",
        })
    }

    #[test]
    fn every_field_is_converted_both_ways() {
        let converted = from_core(core_event());
        assert_eq!(
            converted,
            json!({
                "apiVersion": "events.k8s.io/v1",
                "kind": "Event",
                "metadata": {"name": "a.1", "namespace": "x"},
                "regarding": {"kind": "Pod", "name": "a", "namespace": "x"},
                "related": {"kind": "Node"},
                "reason": "Started",
                "note": "it runs",
                "type": "Normal",
                "action": "Start",
                "deprecatedSource": {"component": "c", "host": "n1"},
                "deprecatedFirstTimestamp": "2026-01-01T00:00:00Z",
                "deprecatedLastTimestamp": "2026-01-01T00:00:01Z",
                "deprecatedCount": 2,
                "eventTime": "2026-01-01T00:00:00.000000Z",
                "series": {"count": 3, "lastObservedTime": "2026-01-01T00:00:02.000000Z"},
                "reportingController": "example.com/c",
                "reportingInstance": "c-1",
            })
        );
        assert_eq!(to_core(converted), core_event());
    }

    #[test]
    fn a_time_of_a_newer_recorder_stays() {
        let event = json!({
            "apiVersion": "v1",
            "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
            "eventTime": "2026-01-01T00:00:00.000000Z",
            "firstTimestamp": null,
            "reportingComponent": "example.com/c",
            "reportingInstance": "c-1",
            "action": "Start",
        });

        assert_eq!(to_core(from_core(event.clone())), event);
    }

    fn errors(event: &Value) -> Vec<String> {
        KIND.messages(event, None)
    }

    #[test]
    fn new_events_need_what_the_group_requires() {
        let unset = "Invalid value: \"\": needs to be unset";
        assert_eq!(
            errors(&core_event()),
            [
                "eventTime: Required value".to_string(),
                format!("firstTimestamp: {unset}"),
                format!("lastTimestamp: {unset}"),
                format!("count: {unset}"),
                format!("source: {unset}"),
            ]
        );

        let valid = json!({"eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "source": {}});
        assert_eq!(errors(&valid), [""; 0]);

        let mut short_series = valid.clone();
        short_series["series"] = json!({"count": 1});
        assert_eq!(
            errors(&short_series),
            [
                "series.count: Invalid value: \"\": should be at least 2",
                "series.lastObservedTime: Required value"
            ]
        );
    }

    #[test]
    fn an_update_changes_the_series_alone() {
        let old = core_event();
        let mut new = core_event();

        new["series"]["count"] = 4.into();
        assert_eq!(validate(&new, Some(&old)), []);

        new["message"] = "other".into();
        assert_eq!(
            validate(&new, Some(&old))[0].to_string(),
            "message: Invalid value: \"other\": field is immutable"
        );
    }
}
