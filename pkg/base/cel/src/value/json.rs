//! Reading JSON as values.

use serde_json::Value as Json;

use super::{List, Map, Value};
use crate::error::{EvalError, Result, fail};
use crate::scalar::{self, Timestamp};
use crate::types::Type;

impl<'a> Value<'a> {
    /// Reads JSON without a schema: objects are maps, and numbers are ints if they are written as such.
    pub fn json(json: &'a Json) -> Self {
        match json {
            Json::Null => Self::Null,
            Json::Bool(value) => Self::Bool(*value),
            Json::Number(number) => match number.as_i64() {
                Some(value) => Self::Int(value),
                None => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Json::String(text) => text.as_str().into(),
            Json::Array(items) => Self::List(List::json(items, &Type::Dyn)),
            Json::Object(entries) => Self::Map(Map::json(entries, &Type::Dyn)),
        }
    }

    /// Reads JSON as a declared type, like Kubernetes' `UnstructuredToVal`: fields have escaped names, a null
    /// field is absent, lists have their [`crate::ListKind`], and strings become bytes, durations and
    /// timestamps.
    /// A mismatch below the top level is an error of the expression that reads it.
    pub fn typed(json: &'a Json, declared: &'a Type) -> Result<Self, EvalError> {
        let is_int_or_string = matches!(declared, Type::IntOrString(_));
        let declared = declared.unbounded();
        Ok(match (declared, json) {
            (_, Json::Bool(_) | Json::Number(_) | Json::Array(_) | Json::Object(_)) if is_int_or_string => {
                Self::typed(json, &Type::Int).map_err(|_| {
                    EvalError::new(
                        "invalid data, expected XIntOrString value to be either a string or integer",
                    )
                })?
            }
            (Type::Dyn, _)
            | (_, Json::Null)
            | (Type::Bool, Json::Bool(_))
            | (Type::String, Json::String(_)) => Self::json(json),
            (Type::Int, Json::Number(number)) => match (number.as_i64(), number.as_f64()) {
                (Some(value), _) => Self::Int(value),
                // Kubernetes decodes `1.0` as an integer.
                (_, Some(value)) if value.fract() == 0.0 && value.abs() < 9e18 => Self::Int(value as i64),
                _ => return Err(mismatch(declared, json)),
            },
            (Type::Uint, Json::Number(number)) => {
                Self::Uint(number.as_u64().ok_or_else(|| mismatch(declared, json))?)
            }
            (Type::Double, Json::Number(number)) => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
            (Type::Bytes, Json::String(text)) => match scalar::decode_base64(text) {
                Some(bytes) => Self::Bytes(bytes.into()),
                None => fail!("Invalid byte formatted string {text}: illegal base64 data"),
            },
            (Type::Duration, Json::String(text)) => match scalar::parse_schema_duration(text) {
                Some(nanoseconds) => Self::Duration(nanoseconds),
                None => fail!("Invalid duration {text}: unable to parse {text} as duration"),
            },
            (Type::Timestamp, Json::String(text)) => match Timestamp::parse_schema(text) {
                Some(timestamp) => Self::Timestamp(timestamp),
                None => fail!("Invalid date-time formatted string {text}"),
            },
            (Type::List(..), Json::Array(items)) => Self::List(List::json(items, declared)),
            (Type::Map(..) | Type::Object(_), Json::Object(entries)) => {
                Self::Map(Map::json(entries, declared))
            }
            _ => return Err(mismatch(declared, json)),
        })
    }

    /// Like [`Value::typed`], and accounts for the strings that it parses.
    pub(super) fn read(json: &'a Json, declared: &'a Type, meter: &mut crate::budget::Meter) -> Result<Self> {
        if matches!(
            declared.unbounded(),
            Type::Bytes | Type::Duration | Type::Timestamp
        ) && let Json::String(text) = json
        {
            meter.charge_work(text.len())?;
        }
        Self::typed(json, declared)
    }
}

fn mismatch(declared: &Type, json: &Json) -> EvalError {
    let found = match json {
        Json::Null => "<nil>",
        Json::Bool(_) => "bool",
        Json::Number(number) if number.is_i64() => "int64",
        Json::Number(_) => "float64",
        Json::String(_) => "string",
        Json::Array(_) => "[]interface {}",
        Json::Object(_) => "map[string]interface {}",
    };

    EvalError::new(match declared {
        Type::Object(_) | Type::Map(..) => {
            "invalid data, expected a map for the provided schema with type=object".into()
        }
        Type::List(..) => "invalid data, expected an array for the provided schema with type=array".into(),
        Type::Double => format!("invalid data, expected float, got {found}"),
        Type::Bytes | Type::Duration | Type::Timestamp => {
            format!("invalid data, expected string, got {found}")
        }
        _ => format!("invalid data, expected {declared}, got {found}"),
    })
}
