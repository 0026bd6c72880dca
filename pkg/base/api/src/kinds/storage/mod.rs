//! Persistent volumes with their claims, classes and attachments. Defaults and messages are those of
//! kube-apiserver (pkg/apis/core, pkg/apis/storage).

pub(crate) mod attachment;
pub(crate) mod attributes_class;
pub(crate) mod capacity;
pub(crate) mod claim;
pub(crate) mod class;
pub(crate) mod csi;
mod data_source;
pub(crate) mod volume;

use serde_json::{Map, Value};

use crate::columns::{column, wide};
use crate::field::FieldError;
use crate::kind::Column;
use crate::rules::{Checks as _, Field, Fields};
use crate::types::nano_quantity;

/// The access modes, and their short forms in `kubectl get`, which prints them in this order.
const ACCESS_MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];

/// Maps with user-defined keys. Go keeps their entries, even those with an empty value.
const MAPS: [&str; 3] = ["matchLabels", "options", "volumeAttributes"];

const ATTRIBUTES_CLASS: Column = column(
    "VolumeAttributesClass",
    "VolumeAttributesClass of the volume",
    |object, _| or_unset(object["spec"].text("volumeAttributesClassName")),
);

const VOLUME_MODE: Column = wide(column(
    "VolumeMode",
    "volumeMode defines if a volume is intended to be used with a formatted filesystem or to remain in raw \
     block state.",
    |object, _| or_unset(object["spec"].text("volumeMode")),
));

fn or_unset(text: &str) -> Value {
    Value::from(if text.is_empty() { "<unset>" } else { text })
}

fn short_access_modes(modes: &[Value]) -> String {
    ACCESS_MODES
        .iter()
        .filter(|(mode, _)| modes.iter().any(|m| m == mode))
        .map(|(_, short)| *short)
        .collect::<Vec<_>>()
        .join(",")
}

fn validate_access_modes(modes: &Field<'_>) -> Vec<FieldError> {
    let mut known = ACCESS_MODES.map(|(mode, _)| mode);
    known.sort();

    // Errors are reported at the path of the list.
    let mut errors: Vec<FieldError> = modes
        .items()
        .filter(|mode| !known.contains(&mode.text()))
        .map(|mode| FieldError::not_supported(modes.path.clone(), mode.text(), &known))
        .collect();

    let is_exclusive = modes.items().any(|mode| mode.text() == "ReadWriteOncePod");
    let has_other = modes
        .items()
        .any(|mode| mode.text() != "ReadWriteOncePod" && known.contains(&mode.text()));
    if is_exclusive && has_other {
        errors.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }

    errors
}

/// Validates the volume mode and the class name in `spec`.
fn validate_mode_and_class(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = spec
        .get("storageClassName")
        .check_optional(crate::names::dns_subdomain);
    errors.extend(
        spec.get("volumeMode")
            .check_optional_one_of(&["Block", "Filesystem"]),
    );
    errors
}

fn is_negative(quantity: &str) -> bool {
    nano_quantity(quantity).is_ok_and(|nano| nano < 0)
}

/// The total length of the keys and values in a map of strings.
fn size_bytes(map: &Field<'_>) -> usize {
    map.value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
        .sum()
}

/// Whether Go omits the value from JSON, unless its field is a pointer.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Whether two values differ only in fields with zero values. A Go client that writes an object back omits
/// these, which must not count as a change of an immutable field.
fn is_equivalent(a: &Value, b: &Value) -> bool {
    a == b || without_zeros(a) == without_zeros(b)
}

fn without_zeros(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_zeros).collect(),
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (name, field) in fields {
                let field = if MAPS.contains(&name.as_str()) {
                    field.clone()
                } else {
                    without_zeros(field)
                };
                if !is_zero(&field) {
                    kept.insert(name.clone(), field);
                }
            }
            Value::Object(kept)
        }
        scalar => scalar.clone(),
    }
}

/// Requires a storage size greater than zero.
fn validate_size(owner: &Field<'_>, size: &Value) -> Option<FieldError> {
    let text = size.as_str().unwrap_or_default();
    if nano_quantity(text).is_ok_and(|nano| nano > 0) {
        return None;
    }

    Some(FieldError::invalid(
        owner.path.key("storage"),
        text,
        "must be greater than zero",
    ))
}
