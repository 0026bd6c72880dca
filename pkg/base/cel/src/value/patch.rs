//! Writes the results of mutations as JSON (k8s.io/apiserver, pkg/cel/mutation).
//!
//! Values share their parts, so the JSON can be exponentially larger than they are. Writing it is therefore
//! metered like an expression.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value as Json;

use super::{Map, Value};
use crate::budget::{Budget, Meter};
use crate::error::{EvalError, Result, fail};
use crate::scalar;
use crate::types::{JSON_PATCH, OBJECT};

/// A lazy field can contain its own object, as `variables` does. No stored object nests this deeply.
const DEPTH_MAX: usize = 128;
/// Doubles are exact integers up to here.
const SAFE_INTEGER_MAX: f64 = (1_u64 << 53) as f64;
/// The allocation of an object's first entry, a node of a tree, in units of [`Meter::charge_items`].
const OBJECT_ITEMS: usize = 20;

struct Writer {
    meter: Meter,
    depth: usize,
}

impl Value<'_> {
    /// Converts a value of [`crate::Type::apply_configuration`].
    pub fn to_apply_configuration(&self) -> Result<Json, EvalError> {
        if message_type(self) != Some(OBJECT) {
            fail!(
                "unsupported return type from ApplyConfiguration expression: {}",
                self.type_name()
            );
        }

        Writer::new().write_value(self, Some(OBJECT))
    }

    /// Converts a list of [`crate::Type::json_patch`] to its operations.
    pub fn to_json_patch(&self) -> Result<Vec<Json>, EvalError> {
        let Self::List(list) = self else {
            fail!("type mismatch: JSONPatchType.expression should evaluate to array");
        };

        let mut writer = Writer::new();
        let mut operations = Vec::new();
        for item in list.to_vec(&mut writer.meter)? {
            if message_type(&item) != Some(JSON_PATCH) {
                fail!("type mismatch: JSONPatchType.expression should evaluate to array of JSONPatch");
            }
            operations.push(writer.write_value(&item, None)?);
        }

        Ok(operations)
    }
}

impl Writer {
    fn new() -> Self {
        Self {
            meter: Meter::new(Budget::PER_EXPRESSION),
            depth: 0,
        }
    }

    /// `expected` is the type that an `Object` must have here, which is its path from the root.
    fn write_value(&mut self, value: &Value<'_>, expected: Option<&str>) -> Result<Json> {
        if self.depth == DEPTH_MAX {
            fail!("value is nested too deeply");
        }

        self.depth += 1;
        let json = match value.innermost() {
            Value::Map(map) => self.write_object(map, expected)?,
            Value::List(list) => {
                let mut items = Vec::new();
                for item in list.to_vec(&mut self.meter)? {
                    items.push(self.write_value(&item, expected)?);
                }
                Json::Array(items)
            }
            other => self.write_scalar(other)?,
        };

        self.depth -= 1;
        Ok(json)
    }

    fn write_object(&mut self, map: &Map<'_>, expected: Option<&str>) -> Result<Json> {
        if let Some(found) = map.message_type()
            && let Some(expected) = expected
            && found != expected
        {
            fail!(
                "type mismatch: unexpected type name {found:?}, expected {expected:?}, which matches field \
                 name path from root Object type"
            );
        }

        self.meter.charge_items(OBJECT_ITEMS + 2 * map.len())?;
        let mut fields = serde_json::Map::new();
        for key in map.keys(&mut self.meter)? {
            let Some(name) = key.as_str() else {
                fail!("map key {key} is of type {}, not string", key.go_type());
            };
            self.meter
                .charge_work(name.len() + expected.map_or(0, str::len))?;

            let value = map.entry(&key, &mut self.meter)?.unwrap_or(Value::Null);
            let json = match (map.message_type(), expected) {
                // The value of an operation may be any part of the object.
                (Some(JSON_PATCH), _) => self.write_value(&value, message_type(&value))?,
                (Some(_), Some(path)) => self.write_value(&value, Some(&format!("{path}.{name}")))?,
                _ => self.write_value(&value, expected)?,
            };
            fields.insert(name.to_owned(), json);
        }

        Ok(Json::Object(fields))
    }

    fn write_scalar(&mut self, value: &Value<'_>) -> Result<Json> {
        Ok(match value {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Bool(value) => (*value).into(),
            Value::Int(value) => (*value).into(),
            Value::Uint(value) => (*value).into(),
            // Go writes 2.0 as 2, which an integer field accepts.
            Value::Double(value) if value.fract() == 0.0 && value.abs() <= SAFE_INTEGER_MAX => {
                (*value as i64).into()
            }
            Value::Double(value) if value.is_finite() => (*value).into(),
            Value::String(text) => {
                self.meter.charge_work(text.len())?;
                (**text).into()
            }
            Value::Bytes(bytes) => {
                self.meter.charge_work(2 * bytes.len())?;
                STANDARD.encode(bytes).into()
            }
            Value::Duration(nanoseconds) => scalar::format_duration(*nanoseconds).into(),
            Value::Timestamp(timestamp) => timestamp.to_string().into(),
            other => fail!("cannot convert {other} to JSON"),
        })
    }
}

fn message_type<'v>(value: &'v Value<'_>) -> Option<&'v str> {
    match value {
        Value::Map(map) => map.message_type(),
        _ => None,
    }
}
