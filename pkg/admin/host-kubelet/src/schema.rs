//! Checks the fields and types of a settings file. Messages never contain a value, which may be a password.

use std::fmt;

use serde_json::Value;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Type {
    Boolean,
    Int32,
    Int64,
    Number,
    Text,
    /// A string, or a number or Boolean that is read as one.
    Scalar,
    /// A string for Go's `time.ParseDuration`.
    Duration,
    List(&'static Type),
    /// A mapping with arbitrary keys.
    Map(&'static Type),
    Fields(&'static [(&'static str, Type)]),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The field's path, which is empty for the whole file.
    pub(crate) path: String,
    pub(crate) kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    Unknown { hint: String },
    WrongType { expected: &'static str },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.escape_debug();
        match &self.kind {
            Kind::Unknown { hint } => write!(f, "unknown field {path}: {hint}"),
            Kind::WrongType { expected } if self.path.is_empty() => write!(f, "the file must be {expected}"),
            Kind::WrongType { expected } => write!(f, "{path} must be {expected}"),
        }
    }
}

impl Type {
    /// Lists all violations. `null` is valid everywhere, and means that the field is not set.
    pub(crate) fn check(self, value: &Value) -> Vec<Violation> {
        let mut violations = Vec::new();
        self.visit(value, "", &mut violations);
        violations
    }

    fn visit(self, value: &Value, path: &str, violations: &mut Vec<Violation>) {
        match (self, value) {
            (_, Value::Null) => {}
            (Self::List(item), Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    item.visit(value, &format!("{path}[{index}]"), violations);
                }
            }
            (Self::Map(item), Value::Object(entries)) => {
                for (key, value) in entries {
                    item.visit(value, &join(path, key), violations);
                }
            }
            (Self::Fields(fields), Value::Object(entries)) => {
                for (key, value) in entries {
                    let path = join(path, key);
                    if let Some((_, field)) = fields.iter().find(|(name, _)| name == key) {
                        field.visit(value, &path, violations);
                    } else {
                        let kind = Kind::Unknown {
                            hint: hint(key, fields),
                        };
                        violations.push(Violation { path, kind });
                    }
                }
            }
            _ if self.accepts_scalar(value) => {}
            _ => violations.push(Violation {
                path: path.to_string(),
                kind: Kind::WrongType {
                    expected: self.description(),
                },
            }),
        }
    }

    fn accepts_scalar(self, value: &Value) -> bool {
        match self {
            Self::Boolean => value.is_boolean(),
            Self::Int32 => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
            Self::Int64 => value.is_i64(),
            Self::Number => value.is_number(),
            Self::Text => value.is_string(),
            Self::Scalar => !value.is_array() && !value.is_object(),
            Self::Duration => value.as_str().and_then(duration_seconds).is_some(),
            Self::List(_) | Self::Map(_) | Self::Fields(_) => false,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::Boolean => "true or false, without quotes",
            Self::Int32 => "a whole number up to 2147483647, without quotes",
            Self::Int64 => "a whole number, without quotes",
            Self::Number => "a number, without quotes",
            Self::Text => "a string: put it in quotes",
            Self::Scalar => "a single value: put it in quotes",
            Self::Duration => "a duration with a unit of h, m, s or ms, such as 1m30s",
            Self::List(_) => "a list, such as [A, B]",
            Self::Map(_) | Self::Fields(_) => "a mapping, with indented lines of the form `KEY: VALUE`",
        }
    }
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_string()
    } else {
        format!("{path}.{key}")
    }
}

/// Suggests the most similar field, or lists them all if there are few.
fn hint(key: &str, fields: &[(&str, Type)]) -> String {
    const LISTED_MAX: usize = 8;
    const COMPARED_CHARS_MAX: usize = 64;

    let key: String = key.to_lowercase().chars().take(COMPARED_CHARS_MAX).collect();
    let names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
    let closest = names
        .iter()
        .map(|name| (strsim::levenshtein(&key, &name.to_lowercase()), name))
        .min();

    match closest {
        Some((distance, name)) if distance <= 1 + key.len() / 4 => format!("did you mean {name}?"),
        _ if names.len() <= LISTED_MAX => format!("use one of {}", names.join(", ")),
        _ => "remove it, or check its indentation".to_string(),
    }
}

/// Parses a duration of Go.
pub(crate) fn duration_seconds(text: &str) -> Option<f64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0.0);
    }

    let mut nanoseconds = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let factor = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        nanoseconds += number.parse::<f64>().ok()? * factor;
        if tail.is_empty() {
            let sign = if text.starts_with('-') { -1.0 } else { 1.0 };
            return Some(sign * nanoseconds / 1e9);
        }
        rest = tail;
    }
}

fn is_numeric(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_go() {
        for valid in ["0", "0s", "1m30s", "-1.5h", ".5s", "10µs"] {
            assert!(duration_seconds(valid).is_some(), "{valid}");
        }
        for invalid in ["", "30", "1d", "s", "1m 30s", "1..5s", "1m30"] {
            assert!(duration_seconds(invalid).is_none(), "{invalid}");
        }
    }
}
