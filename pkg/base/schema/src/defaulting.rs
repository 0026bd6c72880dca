//! Fills in the defaults of a schema.

use std::fmt;

use serde_json::Value;

use crate::limits::DEFAULTS_BYTES_MAX;
use crate::shape::Shape;

/// Defaulting stopped at the size limit, so the object has only some of its defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DefaultsTooLarge;

impl fmt::Display for DefaultsTooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the defaults of the schema add more than {} MiB to the object: use fewer items or smaller \
             defaults",
            DEFAULTS_BYTES_MAX >> 20
        )
    }
}

impl std::error::Error for DefaultsTooLarge {}

pub(crate) fn apply(shape: &Shape, value: &mut Value) -> Result<(), DefaultsTooLarge> {
    let mut bytes_left = DEFAULTS_BYTES_MAX;
    apply_defaults(shape, value, &mut bytes_left)
}

/// `bytes_left` keeps a long list of items with large defaults from exhausting the memory.
fn apply_defaults(shape: &Shape, value: &mut Value, bytes_left: &mut usize) -> Result<(), DefaultsTooLarge> {
    if !shape.has_defaults {
        return Ok(());
    }

    if value.is_null()
        && !shape.is_nullable
        && let Some(default) = copy_default(shape, "", bytes_left)?
    {
        *value = default;
    }

    match value {
        Value::Object(fields) => {
            for (name, property) in shape
                .defaulted
                .iter()
                .filter_map(|index| shape.properties.get(*index))
            {
                if !fields.contains_key(&**name)
                    && let Some(default) = copy_default(property, name, bytes_left)?
                {
                    fields.insert(name.to_string(), default);
                }
            }

            for (name, value) in fields {
                if let Some(child) = shape.child(name) {
                    apply_defaults(child, value, bytes_left)?;
                }
            }
        }
        Value::Array(items) => {
            if let Some(shape) = &shape.items {
                for item in items {
                    apply_defaults(shape, item, bytes_left)?;
                }
            }
        }
        _ => {}
    }

    Ok(())
}

fn copy_default(
    shape: &Shape,
    name: &str,
    bytes_left: &mut usize,
) -> Result<Option<Value>, DefaultsTooLarge> {
    let Some(default) = &shape.constraints().default else {
        return Ok(None);
    };

    let key_size = if name.is_empty() {
        0
    } else {
        name.len() + "\"\":".len()
    };
    *bytes_left = bytes_left
        .checked_sub(default.json_bytes + key_size)
        .ok_or(DefaultsTooLarge)?;
    Ok(Some(default.value.clone()))
}
