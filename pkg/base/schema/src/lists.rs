//! Finds duplicates in lists of the types `set` and `map`.

use std::collections::HashMap;

use serde_json::{Map, Value};

use crate::report::{Location, Report};
use crate::shape::{ListType, Shape};

pub(crate) fn validate(shape: &Shape, object: &Value) -> Report {
    let mut report = Report::default();
    walk(shape, object, &Location::Root, &mut report);
    report
}

fn walk(shape: &Shape, value: &Value, location: &Location<'_>, report: &mut Report) {
    if !shape.has_unique_lists || report.is_full() {
        return;
    }

    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if let Some(child) = shape.child(name) {
                    walk(child, value, &location.member(shape, name), report);
                }
            }
        }
        Value::Array(items) => {
            match shape.list_type {
                Some(ListType::Set) => check_unique(items, location, report),
                Some(ListType::Map) => check_keys(&shape.constraints().list_keys, items, location, report),
                _ => {}
            }

            if let Some(shape) = &shape.items {
                for (index, item) in items.iter().enumerate() {
                    walk(shape, item, &location.index(index), report);
                }
            }
        }
        _ => {}
    }
}

fn check_keys(names: &[String], items: &[Value], location: &Location<'_>, report: &mut Report) {
    if let Some(index) = items.iter().position(|item| !item.is_object() && !item.is_null()) {
        let detail = "must be an object for an array of list-type map";
        report.invalid(location.index(index).path(), &items[index], detail);
        return;
    }
    if items.len() < 2 {
        return;
    }

    // A key has only the fields that are present, so it is no larger than its item.
    let mut counts: HashMap<Vec<(&String, &Value)>, usize> = HashMap::new();
    for (index, item) in items.iter().enumerate() {
        let key: Vec<_> = names
            .iter()
            .filter_map(|name| Some((name, item.get(name)?)))
            .collect();
        let count = counts.entry(key).or_default();
        *count += 1;

        if *count == 2 && !report.is_full() {
            let key: Map<_, _> = names
                .iter()
                .filter_map(|name| Some((name.clone(), item.get(name)?.clone())))
                .collect();
            report.duplicate(location.index(index).path(), &key.into());
        }
    }
}

/// Reports only the second occurrence of each value.
fn check_unique(items: &[Value], location: &Location<'_>, report: &mut Report) {
    if items.len() < 2 {
        return;
    }

    let mut counts: HashMap<&Value, usize> = HashMap::with_capacity(items.len());
    for (index, item) in items.iter().enumerate() {
        let count = counts.entry(item).or_default();
        *count += 1;
        if *count == 2 && !report.is_full() {
            report.duplicate(location.index(index).path(), item);
        }
    }
}
