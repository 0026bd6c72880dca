//! `observedGeneration` in the status of a Pod (pkg/registry/core/pod, preserveOldObservedGeneration).

use std::collections::HashMap;

use serde_json::{Map, Value};

use crate::rules::{Fields, objects};

const FIELD: &str = "observedGeneration";

/// Keeps the stored generations if a write omits them. Clients that predate the field do so.
pub(super) fn preserve(status: &mut Map<String, Value>, old: &Value) {
    preserve_generation(status, old.number(FIELD));

    let stored: HashMap<&str, i64> = old
        .list("conditions")
        .iter()
        .map(|condition| (condition.text("type"), condition.number(FIELD)))
        .collect();
    for condition in objects(status.get_mut("conditions")) {
        let type_ = condition.get("type").and_then(Value::as_str).unwrap_or_default();
        let generation = stored.get(type_).copied().unwrap_or_default();
        preserve_generation(condition, generation);
    }
}

fn preserve_generation(owner: &mut Map<String, Value>, stored: i64) {
    let submitted = owner.get(FIELD).and_then(Value::as_i64).unwrap_or_default();
    if submitted == 0 && stored != 0 {
        owner.insert(FIELD.to_string(), stored.into());
    }
}
