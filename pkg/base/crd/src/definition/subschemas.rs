//! Traversal of the schemas that are nested in a schema.

use serde_json::Value;

/// Keywords whose value is a schema or a list of schemas.
const SCHEMA_KEYWORDS: [&str; 7] = [
    "items",
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    "additionalProperties",
    "additionalItems",
];
/// Keywords whose value is a map of schemas.
const SCHEMA_MAP_KEYWORDS: [&str; 4] = ["properties", "patternProperties", "definitions", "dependencies"];

/// A schema and all schemas in it, parents first.
pub(super) fn all(schema: &Value) -> impl Iterator<Item = &Value> {
    let mut pending = vec![schema];
    std::iter::from_fn(move || {
        let schema = pending.pop()?;
        for (keyword, value) in schema.as_object().into_iter().flatten().rev() {
            match value {
                Value::Object(named) if SCHEMA_MAP_KEYWORDS.contains(&keyword.as_str()) => {
                    pending.extend(named.values().rev())
                }
                Value::Array(items) if SCHEMA_KEYWORDS.contains(&keyword.as_str()) => {
                    pending.extend(items.iter().rev())
                }
                Value::Object(_) if SCHEMA_KEYWORDS.contains(&keyword.as_str()) => pending.push(value),
                _ => {}
            }
        }

        Some(schema)
    })
}

/// Calls `visit` with a schema and all schemas in it, parents first.
pub(super) fn for_each_mut(schema: &mut Value, visit: fn(&mut Value)) {
    let mut pending = vec![schema];
    while let Some(schema) = pending.pop() {
        visit(schema);
        for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
            if SCHEMA_MAP_KEYWORDS.contains(&keyword.as_str()) {
                if let Value::Object(named) = value {
                    pending.extend(named.values_mut());
                }
            } else if SCHEMA_KEYWORDS.contains(&keyword.as_str()) {
                match value {
                    Value::Array(items) => pending.extend(items),
                    value => pending.push(value),
                }
            }
        }
    }
}
