//! Removes the fields that a schema does not specify.

use serde_json::{Map, Value};
use svcnet_sort::CompactSort;

use crate::limits::UNKNOWN_FIELDS_MAX;
use crate::numbers::INTEGER_MAX;
use crate::report::{Location, truncated};
use crate::shape::{Additional, META_FIELDS, Shape};

/// Returns the paths of the unknown fields. The metadata of the root is left to the caller.
pub(crate) fn prune(shape: &Shape, object: &mut Value) -> Vec<String> {
    let mut pruner = Pruner::default();
    if let Value::Object(fields) = object {
        pruner.object(Some(shape), fields, &Location::Root, Mode::Root);
    }

    pruner.unknown.compact_sort();
    pruner.unknown_in_metadata.compact_sort();
    pruner.unknown.append(&mut pruner.unknown_in_metadata);
    pruner.unknown
}

/// Whether pruning would report a field outside of metadata.
pub(crate) fn has_unknown_fields(shape: &Shape, value: &Value, is_root: bool) -> bool {
    let mut pruner = Pruner::default();
    match &mut value.clone() {
        Value::Object(fields) if is_root => pruner.object(Some(shape), fields, &Location::Root, Mode::Root),
        value => pruner.value(Some(shape), value, &Location::Root, Mode::Prune),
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
    fn value(&mut self, shape: Option<&Shape>, value: &mut Value, at: &Location<'_>, mode: Mode) {
        match value {
            Value::Object(fields) => self.object(shape, fields, at, mode),
            Value::Array(items) => {
                let mode = if shape.is_some_and(|shape| shape.preserves_unknown) {
                    Mode::Preserve
                } else {
                    mode
                };
                let shape = shape.and_then(|shape| shape.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.value(shape, item, &at.index(index), mode);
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

    fn object(
        &mut self,
        shape: Option<&Shape>,
        fields: &mut Map<String, Value>,
        at: &Location<'_>,
        mode: Mode,
    ) {
        let is_root = mode == Mode::Root;
        let preserve = mode == Mode::Preserve || shape.is_some_and(|shape| shape.preserves_unknown);
        let is_embedded = shape.is_some_and(|shape| shape.is_embedded);
        let is_open = shape.is_some_and(|shape| !matches!(shape.additional, Additional::Unspecified));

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
                            .push(truncated(at.field(&path).to_string()));
                    }
                }
            } else if let Some(shape) = shape
                && (child.is_some() || is_open)
            {
                self.value(child, value, &at.member(shape, name), Mode::Prune);
            } else if preserve {
                self.value(None, value, &at.field(name), Mode::Preserve);
            } else {
                if self.unknown.len() < UNKNOWN_FIELDS_MAX {
                    self.unknown.push(truncated(at.field(name).dotted()));
                }
                return false;
            }

            true
        });
    }
}
