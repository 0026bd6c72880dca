//! Converts objects to the form in which Go encodes them. Clients read fields that Go never omits without
//! checking for them, as in `ingress.status.load_balancer.ingress`, and generated clients reject a status
//! that lacks a required field.

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::check::{matches_layout, zero};
use super::model::{SchemaNode, Type};
use crate::kind::Kind;

/// For each Go struct, the fields that are neither pointers nor omitted when empty. The list excludes `spec`,
/// `status`, the required fields of a status, and fields that have defaults or that validation requires.
const NEVER_OMITTED: [(&str, &[&str]); 15] = [
    ("APIServiceSpec", &["groupPriorityMinimum", "versionPriority"]),
    ("ContainerStatus", &["lastState", "state"]),
    ("ControllerRevision", &["revision"]),
    ("CustomResourceDefinitionStatus", &["acceptedNames"]),
    ("CustomResourceDefinitionVersion", &["served", "storage"]),
    ("Endpoint", &["conditions"]),
    (
        "Event",
        &[
            "involvedObject",
            "reportingComponent",
            "reportingInstance",
            "source",
        ],
    ),
    ("IngressStatus", &["loadBalancer"]),
    ("NetworkPolicySpec", &["podSelector"]),
    ("NodeDaemonEndpoints", &["kubeletEndpoint"]),
    ("NodeStatus", &["daemonEndpoints", "nodeInfo"]),
    (
        "PodDisruptionBudgetStatus",
        &[
            "currentHealthy",
            "desiredHealthy",
            "disruptionsAllowed",
            "expectedPods",
        ],
    ),
    ("PriorityClass", &["value"]),
    ("StatefulSetSpec", &["serviceName"]),
    ("TokenRequest", &["audience"]),
];

/// Structs that are left unchanged. Controllers hash the JSON of templates, so a new field would replace all
/// pods. Schemas are large, and have nothing to complete.
const SKIPPED_STRUCTS: [&str; 5] = [
    "JSONSchemaProps",
    "JobTemplateSpec",
    "ObjectMeta",
    "PodSpec",
    "PodTemplateSpec",
];

/// Adds the fields that Go never omits, and converts times to UTC with Go's precision. Returns whether the
/// object has changed.
pub fn complete(kind: &Kind, object: &mut Value) -> bool {
    let Some(root) = SchemaNode::root(kind) else {
        return false;
    };
    let Value::Object(fields) = object else {
        return false;
    };

    let mut completion = Completion {
        adds_fields: !kind.is_custom(),
        has_changed: false,
    };

    completion.add_missing(fields, root, ["spec", "status"]);
    completion.complete_object(fields, root, false);
    completion.has_changed
}

struct Completion {
    /// Custom resources do not pass through Go types.
    adds_fields: bool,
    has_changed: bool,
}

impl Completion {
    fn complete_value(&mut self, value: &mut Value, schema: SchemaNode, is_status: bool) {
        match (value, schema.type_()) {
            (Value::Object(fields), Type::Object) if !SKIPPED_STRUCTS.contains(&schema.struct_name()) => {
                self.complete_object(fields, schema, is_status);
            }
            (Value::Array(items), Type::List) => {
                let Some(schema) = schema.items() else { return };
                for item in items {
                    self.complete_value(item, schema, is_status);
                }
            }
            (Value::String(text), Type::Time) => self.normalize_time(text, schema),
            _ => {}
        }
    }

    fn complete_object(&mut self, fields: &mut Map<String, Value>, schema: SchemaNode, is_status: bool) {
        if let Some((_, names)) = NEVER_OMITTED
            .iter()
            .find(|(name, _)| *name == schema.struct_name())
        {
            self.add_missing(fields, schema, names.iter().copied());
        }
        if is_status {
            self.add_missing(fields, schema, schema.required());
        }

        for (name, value) in fields {
            if !may_change(value) {
                continue;
            }
            if let Some(child) = schema.property(name) {
                self.complete_value(value, child, is_status || name == "status");
            }
        }
    }

    fn add_missing<'a>(
        &mut self,
        fields: &mut Map<String, Value>,
        schema: SchemaNode,
        names: impl IntoIterator<Item = &'a str>,
    ) {
        if !self.adds_fields {
            return;
        }

        for name in names {
            if fields.get(name).is_some_and(|value| !value.is_null()) {
                continue;
            }

            let zero = schema
                .property(name)
                .map_or(Value::Null, |field| zero(field.type_()));
            if !zero.is_null() {
                fields.insert(name.to_string(), zero);
                self.has_changed = true;
            }
        }
    }

    /// Go cannot decode a `MicroTime` that does not have exactly six decimals.
    fn normalize_time(&mut self, text: &mut String, schema: SchemaNode) {
        let is_micro = schema.struct_name() == "MicroTime";
        if !is_micro && is_in_utc_seconds(text) {
            return;
        }

        let Ok(time) = text.parse::<Timestamp>() else {
            return;
        };
        let format = if is_micro {
            "%Y-%m-%dT%H:%M:%S.%6fZ"
        } else {
            "%Y-%m-%dT%H:%M:%SZ"
        };

        let canonical = time.strftime(format).to_string();
        if *text != canonical {
            *text = canonical;
            self.has_changed = true;
        }
    }
}

/// Whether a value can be a time or contain fields. A time starts with its year, which may have a sign.
fn may_change(value: &Value) -> bool {
    match value {
        Value::Object(_) | Value::Array(_) => true,
        Value::String(text) => !text.starts_with(|c: char| c.is_ascii_alphabetic()),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Whether `text` is in UTC with whole seconds, so that it is either canonical or invalid and needs no
/// conversion. Leap seconds do need one: they are parsed as second 59.
fn is_in_utc_seconds(text: &str) -> bool {
    matches_layout(text, "0000-00-00T00:00:00Z") && !text.ends_with("60Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_times_are_canonical_or_invalid() {
        for date in [
            "0000-01-01",
            "0987-02-28",
            "2026-02-30",
            "2026-12-31",
            "9999-12-31",
            "T026-12-31",
        ] {
            for clock in ["00:00:00", "23:59:59", "23:59:60", "23:59:61", "24:00:00"] {
                let text = format!("{date}T{clock}Z");
                let is_skipped = is_in_utc_seconds(&text) || !may_change(&text.as_str().into());
                if is_skipped && let Ok(time) = text.parse::<Timestamp>() {
                    assert_eq!(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(), text);
                }
            }
        }
    }
}
