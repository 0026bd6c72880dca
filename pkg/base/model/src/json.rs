//! Parses JSON and reports duplicate keys, which serde_json ignores.

use std::fmt::{self, Write as _};

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// Limits of the messages about duplicate keys. Go reports no more than 100 either.
const DUPLICATES_MAX: usize = 100;
const PATH_CHARS_MAX: usize = 1024;

/// Parses JSON, and also returns a strict decoder's messages, as in `duplicate field "spec.type"`. The last
/// value wins, as in Go.
pub fn decode(body: &[u8]) -> Result<(Value, Vec<String>), serde_json::Error> {
    let mut duplicates = Vec::new();
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let seed = ValueAtPath {
        path: &mut String::new(),
        duplicates: &mut duplicates,
    };

    let value = seed.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok((value, duplicates))
}

struct ValueAtPath<'a> {
    /// One buffer for all levels: a copy for each value would cost the length of its parents' keys.
    path: &'a mut String,
    duplicates: &'a mut Vec<String>,
}

impl<'de> DeserializeSeed<'de> for ValueAtPath<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueAtPath<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_string()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        let length = self.path.len();
        loop {
            _ = write!(self.path, "[{}]", items.len());
            let item = access.next_element_seed(ValueAtPath {
                path: self.path,
                duplicates: self.duplicates,
            })?;
            self.path.truncate(length);

            match item {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        let length = self.path.len();
        while let Some(key) = access.next_key::<String>()? {
            if length > 0 {
                self.path.push('.');
            }
            self.path.push_str(&key);
            let value = access.next_value_seed(ValueAtPath {
                path: self.path,
                duplicates: self.duplicates,
            })?;

            let is_duplicate = fields.insert(key, value).is_some();
            if is_duplicate && self.duplicates.len() < DUPLICATES_MAX {
                let message = format!("duplicate field \"{:.PATH_CHARS_MAX$}\"", self.path);
                if !self.duplicates.contains(&message) {
                    self.duplicates.push(message);
                }
            }
            self.path.truncate(length);
        }

        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn duplicate_keys_are_reported_and_the_last_counts() {
        let body =
            br#"{"a": 1, "spec": {"ports": [{"port": 1, "port": 2}], "x": null, "y": -1, "z": 1.5}, "a": 2}"#;
        let (value, duplicates) = decode(body).unwrap();

        assert_eq!(
            value,
            json!({
                "a": 2,
                "spec": {"ports": [{"port": 2}], "x": null, "y": -1, "z": 1.5},
            })
        );
        assert_eq!(
            duplicates,
            ["duplicate field \"spec.ports[0].port\"", "duplicate field \"a\""]
        );
    }

    #[test]
    fn invalid_json_is_rejected() {
        for bad in ["", "{", "{} x", "{\"a\":}"] {
            assert!(decode(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
