//! Finds the old counterpart of a value, for transition rules and validation ratcheting.

use std::collections::HashMap;

use serde_json::Value;

use crate::shape::{ListType, Shape};

/// The items of an old list, by key. Only the items of an `x-kubernetes-list-type: map` have counterparts.
pub(crate) struct OldItems<'a> {
    keys: &'a [String],
    items: HashMap<Vec<&'a Value>, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub(crate) fn new(list: &'a Shape, old: Option<&'a Value>) -> Self {
        let mut old_items = Self {
            keys: &list.constraints().list_keys,
            items: HashMap::new(),
        };
        if list.list_type == Some(ListType::Map) {
            for item in old.and_then(Value::as_array).into_iter().flatten() {
                if let Some(key) = old_items.key(item) {
                    old_items.items.entry(key).or_insert(item);
                }
            }
        }

        old_items
    }

    pub(crate) fn get(&self, new: &'a Value) -> Option<&'a Value> {
        if self.items.is_empty() {
            return None;
        }
        self.items.get(&self.key(new)?).copied()
    }

    fn key(&self, item: &'a Value) -> Option<Vec<&'a Value>> {
        self.keys
            .iter()
            .map(|key| item.get(key).filter(|value| is_scalar(value)))
            .collect()
    }
}

fn is_scalar(value: &Value) -> bool {
    value.is_string() || value.is_number() || value.is_boolean()
}

/// Whether a value is unchanged, so that ratcheting tolerates its errors. The order of a map list is
/// irrelevant. As in Kubernetes, an object with a field that has no schema counts as changed.
pub(crate) fn is_unchanged(shape: &Shape, new: &Value, old: &Value) -> bool {
    match (new, old, shape.items.as_deref()) {
        (Value::Object(new), Value::Object(old), _) => {
            new.len() == old.len()
                && new
                    .iter()
                    .all(|(name, new)| match (shape.child(name), old.get(name)) {
                        (Some(shape), Some(old)) => is_unchanged(shape, new, old),
                        _ => false,
                    })
        }
        (Value::Array(items), Value::Array(before), Some(item)) if shape.list_type == Some(ListType::Map) => {
            let old = OldItems::new(shape, Some(old));
            items.len() == before.len()
                && items
                    .iter()
                    .all(|new| old.get(new).is_some_and(|old| is_unchanged(item, new, old)))
        }
        _ => new == old,
    }
}
