//! Fills in the defaults of a schema.

use serde_json::Value;

use super::limits::DEFAULTS_BYTES_MAX;
use super::shape::Shape;

pub(super) fn apply(shape: &Shape, value: &mut Value) {
    let mut bytes_left = DEFAULTS_BYTES_MAX;
    fill(shape, value, &mut bytes_left);
}

/// `bytes_left` keeps a long list of items with large defaults from exhausting the memory.
fn fill(shape: &Shape, value: &mut Value, bytes_left: &mut usize) {
    if !shape.has_defaults || *bytes_left == 0 {
        return;
    }
    if value.is_null()
        && !shape.is_nullable
        && let Some(default) = copy_default(shape, "", bytes_left)
    {
        *value = default;
    }

    match value {
        Value::Object(fields) => {
            for (name, property) in shape.defaulted.iter().filter_map(|at| shape.properties.get(*at)) {
                if !fields.contains_key(&**name)
                    && let Some(default) = copy_default(property, name, bytes_left)
                {
                    fields.insert(name.to_string(), default);
                }
            }
            for (name, value) in fields {
                if let Some(child) = shape.child(name) {
                    fill(child, value, bytes_left);
                }
            }
        }
        Value::Array(items) => {
            if let Some(shape) = &shape.items {
                for item in items {
                    fill(shape, item, bytes_left);
                }
            }
        }
        _ => {}
    }
}

fn copy_default(shape: &Shape, name: &str, bytes_left: &mut usize) -> Option<Value> {
    let (default, size) = shape.constraints().default.as_ref().filter(|_| *bytes_left > 0)?;
    let key_size = if name.is_empty() {
        0
    } else {
        name.len() + "\"\":".len()
    };
    *bytes_left = bytes_left.saturating_sub(size + key_size);
    Some(default.clone())
}
