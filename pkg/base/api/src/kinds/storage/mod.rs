//! Persistent volumes, claims and storage classes. Defaults and messages are those of kube-apiserver
//! (pkg/apis/core, pkg/apis/storage).

pub(crate) mod claim;
pub(crate) mod class;
pub(crate) mod volume;

use serde_json::Value;
use svcnet_sort::CompactSort as _;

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

const ATTRIBUTES_CLASS: Column = column(
    "VolumeAttributesClass",
    "VolumeAttributesClass of the volume",
    |object, _| or_unset(object["spec"].text("volumeAttributesClassName")),
);

const VOLUME_MODE: Column = wide(column(
    "VolumeMode",
    "volumeMode defines if a volume is intended to be used with a formatted filesystem or to remain in raw block state.",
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
    known.compact_sort();

    // Errors are reported at the path of the list.
    let mut errors: Vec<FieldError> = modes
        .items()
        .filter(|mode| !known.contains(&mode.text()))
        .map(|mode| FieldError::not_supported(modes.path.clone(), mode.text(), &known))
        .collect();

    let is_exclusive = modes.items().any(|mode| mode.text() == "ReadWriteOncePod");
    if is_exclusive && modes.items().count() > 1 {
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
