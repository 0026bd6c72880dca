//! Compares objects, merges an applied configuration into one, and removes fields (structured-merge-diff,
//! typed/compare.go, merge.go, remove.go).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde_json::{Map, Value};

use super::path::PathElement;
use super::set::Set;
use super::shape::Shape;
use super::walk::{MergeType, element_of, entries, index_items, items, merge_type};

/// The difference between two objects. Each field is in at most one set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Comparison {
    pub(crate) removed: Set,
    pub(crate) modified: Set,
    pub(crate) added: Set,
}

impl Comparison {
    pub(crate) fn is_same(&self) -> bool {
        self.removed.is_empty() && self.modified.is_empty() && self.added.is_empty()
    }

    /// The modified and added fields, whose ownership passes to the writer.
    pub(crate) fn changed(&self) -> Set {
        self.modified.union(&self.added)
    }

    /// Like [`changed`](Self::changed), but avoids a copy.
    pub(crate) fn into_changed(mut self) -> Set {
        self.added.append(self.modified);
        self.added
    }

    /// Removes these fields and everything below them.
    pub(crate) fn exclude(&mut self, fields: &Set) {
        self.removed.remove_subtrees(fields);
        self.modified.remove_subtrees(fields);
        self.added.remove_subtrees(fields);
    }

    /// Records the change of a child, and the changes below it.
    fn attach(&mut self, element: &PathElement, change: Option<Change>, nested: Self) {
        self.removed
            .attach(element, change == Some(Change::Removed), nested.removed);
        self.modified
            .attach(element, change == Some(Change::Modified), nested.modified);
        self.added
            .attach(element, change == Some(Change::Added), nested.added);
    }
}

/// How a field itself has changed, regardless of the fields below it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Removed,
    Modified,
    Added,
}

pub(crate) fn compare(old: &Value, new: &Value, schema: Option<Shape>) -> Comparison {
    let (_, nested) = compare_values([Some(old), Some(new)], schema);
    nested
}

/// The change of a field, and the changes below it. The former is only valid if the values differ: callers
/// skip equal ones, which are most of an object.
fn compare_values(pair: [Option<&Value>; 2], schema: Option<Shape>) -> (Option<Change>, Comparison) {
    let [old, new] = pair;
    let is_leaf = match merge_type(schema, pair) {
        MergeType::Leaf => true,
        // Both are empty: only their presence can differ.
        MergeType::Map => entries(old).is_none() && entries(new).is_none(),
        MergeType::List => items(old).is_empty() && items(new).is_empty(),
    };
    let change = match (old, new) {
        (None, Some(_)) => Some(Change::Added),
        (Some(_), None) => Some(Change::Removed),
        (Some(_), Some(_)) if is_leaf => Some(Change::Modified),
        _ => None,
    };

    // An untyped field can change from a map to a leaf, or back. The map's entries are then removed or added.
    let is_map = [pair, [old, None], [None, new]]
        .into_iter()
        .any(|values| merge_type(schema, values) == MergeType::Map);
    let nested = if is_map {
        compare_maps(entries(old), entries(new), schema)
    } else if is_leaf {
        Comparison::default()
    } else {
        compare_lists(items(old), items(new), schema)
    };

    (change, nested)
}

fn compare_maps(
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
    schema: Option<Shape>,
) -> Comparison {
    let mut comparison = Comparison::default();
    for (name, value) in old.into_iter().flatten() {
        let new_value = new.and_then(|fields| fields.get(name));
        if new_value != Some(value) {
            compare_field(name, [Some(value), new_value], schema, &mut comparison);
        }
    }

    for (name, value) in new.into_iter().flatten() {
        if !old.is_some_and(|fields| fields.contains_key(name)) {
            compare_field(name, [None, Some(value)], schema, &mut comparison);
        }
    }

    comparison
}

fn compare_field(name: &str, pair: [Option<&Value>; 2], parent: Option<Shape>, comparison: &mut Comparison) {
    let (change, nested) = compare_values(pair, parent.and_then(|s| s.child(name)));
    comparison.attach(&PathElement::Field(name.to_string()), change, nested);
}

fn compare_lists(old: &[Value], new: &[Value], schema: Option<Shape>) -> Comparison {
    let old = index_items(schema, old);
    let new = index_items(schema, new);
    let added = new.keys().filter(|element| !old.contains_key(element));

    let mut comparison = Comparison::default();
    for element in old.keys().chain(added) {
        let old = old.get(element).map(Vec::as_slice).unwrap_or_default();
        let new = new.get(element).map(Vec::as_slice).unwrap_or_default();
        if old == new {
            continue;
        }

        let (change, nested) = match (old, new) {
            ([] | [_], [] | [_]) => {
                let children = [old.first().copied(), new.first().copied()];
                compare_values(children, schema.and_then(Shape::items))
            }
            // Items with the same key are compared as one.
            ([], _) => (Some(Change::Added), Comparison::default()),
            (_, []) => (Some(Change::Removed), Comparison::default()),
            _ => (Some(Change::Modified), Comparison::default()),
        };
        comparison.attach(element, change, nested);
    }

    comparison
}

/// The keys of both maps.
fn field_names(pair: [Option<&Value>; 2]) -> BTreeSet<&String> {
    pair.into_iter().filter_map(entries).flat_map(Map::keys).collect()
}

/// Merges an applied configuration into an object: nothing is removed, and the configuration's values win.
/// [`validate`](super::walk::validate) has checked the configuration.
pub(crate) fn merge(live: &Value, applied: &Value, schema: Option<Shape>) -> Value {
    merge_at(Some(live), Some(applied), schema).unwrap_or_default()
}

fn merge_at(live: Option<&Value>, applied: Option<&Value>, schema: Option<Shape>) -> Option<Value> {
    let pair = [live, applied];
    match merge_type(schema, pair) {
        MergeType::Map if entries(live).is_some() || entries(applied).is_some() => {
            let mut out = Map::new();
            for name in field_names(pair) {
                let [live, applied] = pair.map(|v| v.and_then(|v| v.get(name)));
                if let Some(merged) = merge_at(live, applied, schema.and_then(|s| s.child(name))) {
                    out.insert(name.clone(), merged);
                }
            }

            if out.is_empty() {
                None
            } else {
                Some(Value::Object(out))
            }
        }
        MergeType::List if !items(live).is_empty() || !items(applied).is_empty() => {
            let out = merge_lists(items(live), items(applied), schema);
            if out.is_empty() {
                None
            } else {
                Some(Value::Array(out))
            }
        }
        // The value is a leaf, or both containers are empty.
        _ => applied.or(live).cloned(),
    }
}

/// Merges the items of two lists, in the order of the applied one. Other items keep their place among them.
fn merge_lists(live: &[Value], applied: &[Value], schema: Option<Shape>) -> Vec<Value> {
    let item_schema = schema.and_then(Shape::items);
    let live = with_elements(live, schema);
    let applied = with_elements(applied, schema);

    let applied_keys: BTreeSet<&PathElement> = applied.iter().map(|(element, _)| element).collect();
    let mut live_items: BTreeMap<&PathElement, Option<&Value>> = BTreeMap::new();
    for (element, item) in &live {
        // Live items with the same key are not merged.
        live_items
            .entry(element)
            .and_modify(|slot| *slot = None)
            .or_insert(Some(item));
    }

    let mut shared: VecDeque<&PathElement> = applied
        .iter()
        .map(|(element, _)| element)
        .filter(|element| live_items.contains_key(element))
        .collect();
    let mut next_shared = shared.pop_front();

    let mut out = Vec::new();
    let mut merged_keys = BTreeSet::new();
    let mut live_index = 0;
    let mut applied_index = 0;

    while live_index < live.len() || applied_index < applied.len() {
        if let Some((live_key, _)) = live.get(live_index)
            && let Some((applied_key, item)) = applied.get(applied_index)
        {
            if live_key == applied_key {
                merged_keys.insert(live_key);
                if let Some(merged) = merge_at(
                    live_items.get(live_key).copied().flatten(),
                    Some(item),
                    item_schema,
                ) {
                    out.push(merged);
                }

                live_index += 1;
                applied_index += 1;
                next_shared = shared.pop_front();
                continue;
            }

            if applied_keys.contains(live_key)
                && next_shared.is_some_and(|next_shared| next_shared != live_key)
            {
                live_index += 1;
                continue;
            }
        }

        if let Some((live_key, item)) = live.get(live_index) {
            if !applied_keys.contains(live_key) {
                if let Some(merged) = merge_at(Some(item), None, item_schema) {
                    out.push(merged);
                }
                live_index += 1;
                continue;
            }

            if merged_keys.contains(live_key) {
                live_index += 1;
            }
        }

        if let Some((applied_key, item)) = applied.get(applied_index) {
            merged_keys.insert(applied_key);
            if let Some(merged) = merge_at(
                live_items.get(applied_key).copied().flatten(),
                Some(item),
                item_schema,
            ) {
                out.push(merged);
            }

            applied_index += 1;
            if next_shared == Some(applied_key) {
                next_shared = shared.pop_front();
            }
        }
    }

    out
}

/// Pairs each item with its path element. An item without its key, such as `{}` in `imagePullSecrets`, is
/// identified by its index.
fn with_elements<'a>(list: &'a [Value], schema: Option<Shape>) -> Vec<(PathElement, &'a Value)> {
    list.iter()
        .zip(0..)
        .map(|(item, index)| {
            let element = element_of(schema, item).unwrap_or(PathElement::Index(index));
            (element, item)
        })
        .collect()
}

/// The object without these fields. Containers that become empty are null, which the decoder drops.
pub(crate) fn remove(object: &Value, removed: &Set, schema: Option<Shape>) -> Value {
    match merge_type(schema, [Some(object), None]) {
        MergeType::Leaf if object.is_object() || object.is_array() => Value::Null,
        MergeType::Leaf => object.clone(),
        MergeType::Map => {
            let mut kept = Map::new();
            for (name, value) in object.as_object().into_iter().flatten() {
                let element = PathElement::Field(name.clone());
                if removed.has(&element) {
                    continue;
                }

                let value = match removed.subtree(&element) {
                    Some(removed) => remove(value, removed, schema.and_then(|s| s.child(name))),
                    None => value.clone(),
                };
                kept.insert(name.clone(), value);
            }

            if kept.is_empty() {
                Value::Null
            } else {
                Value::Object(kept)
            }
        }
        MergeType::List => {
            let mut kept = Vec::new();
            for item in items(Some(object)) {
                let Ok(element) = element_of(schema, item) else {
                    kept.push(item.clone());
                    continue;
                };
                if removed.has(&element) {
                    continue;
                }

                kept.push(match removed.subtree(&element) {
                    Some(removed) => remove(item, removed, schema.and_then(Shape::items)),
                    None => item.clone(),
                });
            }

            if kept.is_empty() {
                Value::Null
            } else {
                Value::Array(kept)
            }
        }
    }
}
