//! ConfigMap.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::{FieldError, FieldPath};
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Field, Fields, check_text};

/// 1 MiB for all values together, in Secrets too (`MaxSecretSize`).
pub(super) const SIZE_MAX: usize = 1024 * 1024;

pub(crate) const KIND: Kind = Kind {
    kind: "ConfigMap",
    plural: "configmaps",
    singular: "configmap",
    short_names: &["cm"],
    columns: &COLUMNS,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column("Data", "Data contains the configuration data.", |map, _| {
        json!(map.entries("data").count() + map.entries("binaryData").count())
    }),
    AGE,
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut size = 0;

    for (key, value) in new.entries("data") {
        let path = FieldPath::new("data").key(key);
        errors.extend(check_text(&path, key, names::config_key));
        size += value.len();
    }

    for (key, base64) in new.entries("binaryData") {
        let path = FieldPath::new("binaryData").key(key);
        errors.extend(check_text(&path, key, names::config_key));
        size += base64.len() / 4 * 3;
        if new["data"].has(key) {
            errors.push(FieldError::invalid(
                path,
                key.as_str(),
                "duplicate of key present in data",
            ));
        }
    }

    if size > SIZE_MAX {
        errors.push(FieldError::too_long(FieldPath::default(), SIZE_MAX));
    }

    if let Some(old) = old {
        errors.extend(validate_immutable_data(new, old, &["data", "binaryData"]));
    }

    errors
}

/// Rejects changes of an object with `immutable: true`.
pub(super) fn validate_immutable_data(new: &Value, old: &Value, fields: &[&str]) -> Vec<FieldError> {
    if !old.flag("immutable") {
        return Vec::new();
    }

    let detail = "field is immutable when `immutable` is set";
    let mut errors = Vec::new();
    if !new.flag("immutable") {
        errors.push(Field::of(new, "immutable").forbidden(detail));
    }
    for &field in fields {
        if new[field] != old[field] {
            errors.push(Field::of(new, field).forbidden(detail));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_name(value: &Value) -> Value {
        let mut value = value.clone();
        value["metadata"] = json!({"name": "config", "namespace": "default"});
        value
    }

    fn errors(new: &Value, old: Option<&Value>) -> Vec<String> {
        KIND.messages(&with_name(new), old.map(with_name).as_ref())
    }

    #[test]
    fn keys_are_checked_and_immutability_holds() {
        assert!(errors(&json!({"data": {"app.properties": "a=b"}}), None).is_empty());
        assert_eq!(
            errors(&json!({"data": {"a b": ""}, "binaryData": {"..": ""}}), None),
            [
                "data[a b]: Invalid value: \"a b\": a valid config key must consist of alphanumeric \
                 characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used \
                 for validation is '[-._a-zA-Z0-9]+')",
                "binaryData[..]: Invalid value: \"..\": must not be '..'",
            ]
        );
        assert_eq!(
            errors(
                &json!({"data": {"a": "2"}}),
                Some(&json!({"data": {"a": "1"}, "immutable": true}))
            ),
            [
                "immutable: Forbidden: field is immutable when `immutable` is set",
                "data: Forbidden: field is immutable when `immutable` is set",
            ]
        );
    }
}
