//! The additional columns of `kubectl get` for a custom resource.

mod evaluate;
mod path;

use std::sync::Arc;

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::columns::human_duration;
use svcnet_schema::{go_float, go_json};

use self::path::Path;

/// Maximum length of a column's JSONPath, in bytes. The longest in popular charts has about 100.
pub(crate) const PATH_BYTES_MAX: usize = path::BYTES_MAX;

/// Go's zero time, 0001-01-01T00:00:00Z, in seconds since the epoch.
const ZERO_TIME: i64 = -62_135_596_800;

/// An entry of `additionalPrinterColumns`.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    pub name: String,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub type_: String,
    pub format: String,
    pub description: String,
    /// 0 is always shown, anything else only with `-o wide`.
    pub priority: i32,
    path: Arc<Path>,
}

impl Column {
    /// `None` if the JSONPath does not parse, which validation does not check.
    pub(crate) fn parse(column: &Value) -> Option<Self> {
        let path = column.text("jsonPath");
        let mut description = column.text("description").to_string();
        if description.is_empty() {
            description = format!("Custom resource definition column (in JSONPath format): {path}");
        }

        let path = Path::parse(path)?;

        Some(Self {
            name: column.text("name").to_string(),
            type_: column.text("type").to_string(),
            format: column.text("format").to_string(),
            description,
            priority: column["priority"]
                .as_i64()
                .and_then(|n| n.try_into().ok())
                .unwrap_or(0),
            path: Arc::new(path),
        })
    }

    /// The default column, for a version without `additionalPrinterColumns`.
    pub(crate) fn age() -> Self {
        Self {
            name: "Age".to_string(),
            type_: "date".to_string(),
            format: String::new(),
            description:
                "CreationTimestamp is a timestamp representing the server time when this object was \
                created. It is not guaranteed to be set in happens-before order across separate \
                operations. Clients may not set this value. It is represented in RFC3339 form and \
                is in UTC.\n\n\
                Populated by the system. Read-only. Null for lists. More info: \
                https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata"
                    .to_string(),
            priority: 0,
            path: Arc::new(Path::from_fields(&["metadata", "creationTimestamp"])),
        }
    }

    /// The first value that the path selects, or null if there is none of the column's type. `now` is in
    /// seconds since the epoch.
    pub fn cell(&self, object: &Value, now: i64) -> Value {
        let Some(value) = evaluate::first_match(&self.path, object) else {
            return Value::Null;
        };

        match (self.type_.as_str(), value) {
            ("string", value) => format_value(value).into(),
            ("integer", Value::Number(number)) => match number.as_i64() {
                Some(integer) => integer.into(),
                None => number.as_f64().map(|float| float as i64).into(),
            },
            ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("date", Value::String(time)) => age(time, now).into(),
            _ => Value::Null,
        }
    }
}

fn age(time: &str, now: i64) -> String {
    if time.is_empty() || time == "null" {
        return "<unknown>".to_string();
    }

    // jiff accepts more than RFC 3339, such as a space as the separator, or no seconds.
    let bytes = time.as_bytes();
    let is_rfc_3339 =
        bytes.get(10) == Some(&b'T') && bytes.get(16) == Some(&b':') && !time.ends_with(['z', ']']);

    match time.parse::<jiff::Timestamp>() {
        Ok(timestamp) if is_rfc_3339 && timestamp.as_second() == ZERO_TIME => "<unknown>".to_string(),
        Ok(timestamp) if is_rfc_3339 => human_duration(now.saturating_sub(timestamp.as_second())),
        _ => "<invalid>".to_string(),
    }
}

/// Formats a value like client-go's JSONPath: scalars with `fmt.Print`, the rest with `json.Marshal`.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_string(),
        Value::String(text) => text.clone(),
        Value::Number(number) if !number.is_i64() => format_float(number.as_f64().unwrap_or_default()),
        other => go_json(other),
    }
}

/// Go's `%v`. Whole numbers below 2^63 are integers once they have been stored.
fn format_float(float: f64) -> String {
    let is_integer = float.fract() == 0.0 && float.abs() < i64::MAX as f64;
    if is_integer {
        float.to_string()
    } else {
        go_float(float)
    }
}

#[cfg(test)]
mod tests;
