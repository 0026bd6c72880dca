//! Field paths and field errors, with the messages of k8s.io/apimachinery, pkg/util/validation/field.

use std::collections::HashSet;
use std::fmt::{self, Write as _};

use serde_json::{Value, json};

/// Prints as `spec.ports[0].nodePort`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct FieldPath(String);

impl FieldPath {
    pub fn new(name: &str) -> Self {
        Self(name.to_string())
    }

    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        if self.0.is_empty() {
            Self::new(name)
        } else {
            Self([&self.0, ".", name].concat())
        }
    }

    /// An item of a list.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        let mut path = String::with_capacity(self.0.len() + "[999]".len());
        path.push_str(&self.0);
        _ = write!(path, "[{index}]");
        Self(path)
    }

    /// An entry of a map.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        Self([&self.0, "[", key, "]"].concat())
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The path of the whole object, like Go's `field.NewPath("")`.
        f.write_str(if self.0.is_empty() { "[]" } else { &self.0 })
    }
}

/// The type of an error, with the value as the client sent it. kube-apiserver prints structs in Go's syntax
/// (`%#v`).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Problem {
    Invalid(Value),
    InvalidStruct(String),
    Required,
    /// The value refers to something that does not exist.
    NotFound(Value),
    Duplicate(Value),
    DuplicateStruct(String),
    /// The value and the supported ones.
    NotSupported(Value, Vec<String>),
    Forbidden,
    /// The limit in bytes.
    TooLong(usize),
    /// The number of items and the limit.
    TooMany(usize, usize),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FieldError {
    pub path: FieldPath,
    pub problem: Problem,
    /// May be empty.
    pub detail: String,
}

/// Identifies the errors of [`FieldError::type_invalid`]. [`Problem`] is exhaustive, so it cannot get a
/// variant for them.
const TYPE_INVALID: &str = " in body must be of type ";

impl FieldError {
    fn new(path: FieldPath, problem: Problem, detail: impl Into<String>) -> Self {
        Self {
            path,
            problem,
            detail: detail.into(),
        }
    }

    /// `PATH: Invalid value: VALUE: DETAIL`
    pub fn invalid(path: FieldPath, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(path, Problem::Invalid(value.into()), detail)
    }

    /// `PATH: Invalid value: STRUCT: DETAIL`
    pub fn invalid_struct(path: FieldPath, value: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(path, Problem::InvalidStruct(value.into()), detail)
    }

    /// `PATH: Invalid value: ACTUAL: NAME in body must be of type EXPECTED: ACTUAL`, for a value that does
    /// not have the type or format of its OpenAPI schema. `actual` is already quoted.
    pub fn type_invalid(path: FieldPath, name: &str, expected: &str, actual: &str) -> Self {
        Self::invalid_struct(path, actual, format!("{name}{TYPE_INVALID}{expected}: {actual}"))
    }

    /// `PATH: Internal error: DETAIL`. It is represented as an invalid struct without a text.
    pub fn internal(path: FieldPath, detail: impl Into<String>) -> Self {
        Self::invalid_struct(path, "", detail)
    }

    pub fn is_type_invalid(&self) -> bool {
        matches!(&self.problem, Problem::InvalidStruct(actual)
            if self.detail.ends_with(actual) && self.detail.contains(TYPE_INVALID))
    }

    /// `PATH: Required value: DETAIL`
    pub fn required(path: FieldPath, detail: impl Into<String>) -> Self {
        Self::new(path, Problem::Required, detail)
    }

    /// `PATH: Not found: VALUE`
    pub fn not_found(path: FieldPath, value: impl Into<Value>) -> Self {
        Self::new(path, Problem::NotFound(value.into()), "")
    }

    /// `PATH: Duplicate value: VALUE`
    pub fn duplicate(path: FieldPath, value: impl Into<Value>) -> Self {
        Self::new(path, Problem::Duplicate(value.into()), "")
    }

    /// `PATH: Unsupported value: VALUE: supported values: "a", "b"`
    pub fn not_supported(path: FieldPath, value: impl Into<Value>, known: &[&str]) -> Self {
        let known = known.iter().map(ToString::to_string).collect();
        Self::new(path, Problem::NotSupported(value.into(), known), "")
    }

    /// `PATH: Forbidden: DETAIL`
    pub fn forbidden(path: FieldPath, detail: impl Into<String>) -> Self {
        Self::new(path, Problem::Forbidden, detail)
    }

    /// `PATH: Too long: may not be more than MAX bytes`
    pub fn too_long(path: FieldPath, max: usize) -> Self {
        Self::new(path, Problem::TooLong(max), "")
    }

    /// `PATH: Too many: COUNT: must have at most MAX items`
    pub fn too_many(path: FieldPath, count: usize, max: usize) -> Self {
        Self::new(path, Problem::TooMany(count, max), "")
    }

    /// Formats a list of errors with [`aggregate`].
    pub fn list(errors: &[Self]) -> String {
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        aggregate(&messages)
    }

    /// The entry in `Status.details.causes`.
    pub fn to_cause(&self) -> Value {
        let reason = match &self.problem {
            Problem::InvalidStruct(value) if value.is_empty() => "InternalError",
            _ if self.is_type_invalid() => "FieldValueTypeInvalid",
            Problem::Invalid(_) | Problem::InvalidStruct(_) => "FieldValueInvalid",
            Problem::Required => "FieldValueRequired",
            Problem::NotFound(_) => "FieldValueNotFound",
            Problem::Duplicate(_) | Problem::DuplicateStruct(_) => "FieldValueDuplicate",
            Problem::NotSupported(..) => "FieldValueNotSupported",
            Problem::Forbidden => "FieldValueForbidden",
            Problem::TooLong(_) => "FieldValueTooLong",
            Problem::TooMany(..) => "FieldValueTooMany",
        };
        json!({"reason": reason, "message": self.body(), "field": self.path.to_string()})
    }

    fn body(&self) -> String {
        let summary = match &self.problem {
            Problem::Invalid(value) => format!("Invalid value: {}", format_go_value(value)),
            Problem::InvalidStruct(value) if value.is_empty() => "Internal error".to_string(),
            Problem::InvalidStruct(value) => format!("Invalid value: {value}"),
            Problem::Required => "Required value".to_string(),
            Problem::NotFound(value) => format!("Not found: {}", format_go_value(value)),
            Problem::Duplicate(value) => format!("Duplicate value: {}", format_go_value(value)),
            Problem::DuplicateStruct(value) => format!("Duplicate value: {value}"),
            Problem::NotSupported(value, known) => {
                let known: Vec<String> = known.iter().map(|k| format!("\"{k}\"")).collect();
                format!(
                    "Unsupported value: {}: supported values: {}",
                    format_go_value(value),
                    known.join(", ")
                )
            }
            Problem::Forbidden => "Forbidden".to_string(),
            Problem::TooLong(1) => "Too long: may not be more than 1 byte".to_string(),
            Problem::TooLong(max) => format!("Too long: may not be more than {max} bytes"),
            Problem::TooMany(count, 1) => format!("Too many: {count}: must have at most 1 item"),
            Problem::TooMany(count, max) => format!("Too many: {count}: must have at most {max} items"),
        };

        if self.detail.is_empty() {
            summary
        } else {
            format!("{summary}: {}", self.detail)
        }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.body())
    }
}

/// Formats a value like kube-apiserver: strings in quotes, lists of strings as `[]string{"a"}`, objects as
/// JSON.
fn format_go_value(value: &Value) -> String {
    match value {
        Value::Array(items) if items.iter().all(Value::is_string) => {
            let items: Vec<String> = items.iter().map(Value::to_string).collect();
            format!("[]string{{{}}}", items.join(", "))
        }
        other => other.to_string(),
    }
}

/// Joins error messages as Kubernetes' `errors.Aggregate` does: each only once, and in brackets if several
/// differ.
pub fn aggregate(messages: &[String]) -> String {
    let mut seen = HashSet::new();
    let distinct: Vec<&str> = messages
        .iter()
        .map(String::as_str)
        .filter(|message| seen.insert(*message))
        .collect();

    match distinct[..] {
        [only] => only.to_string(),
        _ => format!("[{}]", distinct.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_error_is_listed_once() {
        let error = |name| FieldError::forbidden(FieldPath::new(name), "no");
        assert_eq!(FieldError::list(&[error("a"), error("a")]), "a: Forbidden: no");
        assert_eq!(
            FieldError::list(&[error("b"), error("a"), error("b")]),
            "[b: Forbidden: no, a: Forbidden: no]"
        );
    }

    #[test]
    fn errors_read_like_those_of_kube_apiserver() {
        let port = FieldPath::new("spec").child("ports").index(0).child("nodePort");
        let error = FieldError::invalid(port, 33333, "provided port is not in the valid range");
        assert_eq!(
            error.to_string(),
            "spec.ports[0].nodePort: Invalid value: 33333: provided port is not in the valid range"
        );

        let ips = FieldError::invalid(
            FieldPath::new("spec").child("clusterIPs"),
            json!(["10.96.0.1"]),
            "taken",
        );

        assert_eq!(
            ips.to_string(),
            "spec.clusterIPs: Invalid value: []string{\"10.96.0.1\"}: taken"
        );
    }
}
