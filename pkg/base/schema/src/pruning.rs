//! Removes the fields that a schema does not specify.

use serde_json::{Map, Value};

use crate::limits::UNKNOWN_FIELDS_MAX;
use crate::numbers::INTEGER_MAX;
use crate::report::{Location, truncate};
use crate::shape::{AdditionalProperties, META_FIELDS, Shape};

/// Returns the paths of the unknown fields. The metadata of the root is left to the caller.
pub(crate) fn prune(shape: &Shape, object: &mut Value) -> Vec<String> {
    let mut pruner = Pruner::default();
    if let Value::Object(fields) = object {
        pruner.prune_object(Some(shape), fields, &Location::Root, Mode::Root);
    }

    pruner.unknown.sort();
    pruner.unknown_in_metadata.sort();
    pruner.unknown.append(&mut pruner.unknown_in_metadata);
    pruner.unknown
}

/// Whether pruning would report a field outside of metadata.
pub(crate) fn has_unknown_fields(shape: &Shape, value: &Value, is_root: bool) -> bool {
    let mut pruner = Pruner::default();
    match &mut value.clone() {
        Value::Object(fields) if is_root => {
            pruner.prune_object(Some(shape), fields, &Location::Root, Mode::Root)
        }
        value => pruner.prune_value(Some(shape), value, &Location::Root, Mode::Prune),
    }

    !pruner.unknown.is_empty()
}

/// How the position of a value affects its fields.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Like [`Self::Prune`], but leaves `apiVersion`, `kind` and `metadata` unchanged.
    Root,
    /// Removes unknown fields, unless the value's own schema preserves them.
    Prune,
    /// Keeps unknown fields. The items of a list and values without a schema inherit this from their parent.
    Preserve,
}

#[derive(Default)]
struct Pruner {
    unknown: Vec<String>,
    unknown_in_metadata: Vec<String>,
}

impl Pruner {
    fn prune_value(&mut self, shape: Option<&Shape>, value: &mut Value, location: &Location<'_>, mode: Mode) {
        match value {
            Value::Object(fields) => self.prune_object(shape, fields, location, mode),
            Value::Array(items) => {
                let mode = if shape.is_some_and(|shape| shape.preserves_unknown) {
                    Mode::Preserve
                } else {
                    mode
                };
                let shape = shape.and_then(|shape| shape.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.prune_value(shape, item, &location.index(index), mode);
                }
            }

            // Go writes 1.0 as 1, and typed clients cannot decode the former into an integer.
            Value::Number(number) if number.is_f64() => {
                let float = number.as_f64().unwrap_or_default();
                if float.fract() == 0.0 && float.abs() <= INTEGER_MAX {
                    *value = Value::from(float as i64);
                }
            }
            _ => {}
        }
    }

    fn prune_object(
        &mut self,
        shape: Option<&Shape>,
        fields: &mut Map<String, Value>,
        location: &Location<'_>,
        mode: Mode,
    ) {
        let is_root = mode == Mode::Root;
        let preserve = mode == Mode::Preserve || shape.is_some_and(|shape| shape.preserves_unknown);
        let is_embedded = shape.is_some_and(|shape| shape.is_embedded);
        let is_open =
            shape.is_some_and(|shape| !matches!(shape.additional, AdditionalProperties::Unspecified));

        fields.retain(|name, value| {
            let is_meta = (is_root || is_embedded) && META_FIELDS.contains(&name.as_str());
            if is_meta && is_root {
                return true;
            }

            let child = shape.and_then(|shape| shape.child(name));
            if value.is_null()
                && child.is_some_and(|child| !child.is_nullable && child.default_value().is_none())
            {
                return false;
            }

            if is_meta {
                if name == "metadata"
                    && let Some(shape) = shape
                {
                    let capacity = UNKNOWN_FIELDS_MAX.saturating_sub(self.unknown_in_metadata.len());
                    for path in shape.host.coerce_metadata(value).into_iter().take(capacity) {
                        self.unknown_in_metadata
                            .push(truncate(location.field(&path).to_string()));
                    }
                }
            } else if let Some(shape) = shape
                && (child.is_some() || is_open)
            {
                self.prune_value(child, value, &location.member(shape, name), Mode::Prune);
            } else if preserve {
                self.prune_value(None, value, &location.field(name), Mode::Preserve);
            } else {
                if self.unknown.len() < UNKNOWN_FIELDS_MAX {
                    self.unknown.push(truncate(location.field(name).dotted()));
                }
                return false;
            }

            true
        });
    }
}
