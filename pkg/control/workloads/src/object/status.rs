//! Conditions, and the patch that turns one status into another.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_text::terminal::printable;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_probe_time: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_transition_time: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_update_time: Option<Time>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) observed_generation: Option<i64>,
}

impl Condition {
    pub(crate) fn new(
        type_: &str,
        is_true: bool,
        reason: &str,
        message: impl Into<String>,
        now: Timestamp,
    ) -> Self {
        Self {
            type_: type_.to_string(),
            status: ConditionStatus::from(is_true).as_str().to_string(),
            last_transition_time: Some(Time(now)),
            reason: reason.to_string(),
            message: printable(&message.into()).into_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        ConditionStatus::True.matches(&self.status)
    }
}

pub(crate) fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Adds or replaces a condition. One with the same status and reason is left unchanged, and the last
/// transition time only changes with the status.
pub(crate) fn set(conditions: &mut Vec<Condition>, mut new: Condition) {
    if let Some(old) = find(conditions, &new.type_) {
        if old.status == new.status && old.reason == new.reason {
            return;
        }
        if old.status == new.status {
            new.last_transition_time = old.last_transition_time.clone();
        }
    }

    remove(conditions, &new.type_);
    conditions.push(new);
}

pub(crate) fn remove(conditions: &mut Vec<Condition>, type_: &str) {
    conditions.retain(|condition| condition.type_ != type_);
}

/// The merge patch from one status to another. `None` if nothing differs.
pub(crate) fn difference<S: Serialize + PartialEq>(old: &S, new: &S) -> Option<Value> {
    if old == new {
        return None;
    }

    let old = serde_json::to_value(old).unwrap_or_default();
    let new = serde_json::to_value(new).unwrap_or_default();
    Some(merge_patch(&old, new))
}

/// Sets removed fields to null: a merge patch keeps the fields that it omits, at any depth.
pub(crate) fn merge_patch(old: &Value, new: Value) -> Value {
    let Value::Object(old) = old else { return new };
    let Value::Object(new) = new else { return new };

    let mut patch = Map::new();
    for name in old.keys().filter(|name| !new.contains_key(*name)) {
        patch.insert(name.clone(), Value::Null);
    }
    for (name, value) in new {
        match old.get(&name) {
            Some(before) if *before == value => {}
            Some(before) => {
                patch.insert(name, merge_patch(before, value));
            }
            None => {
                patch.insert(name, value);
            }
        }
    }
    Value::Object(patch)
}

/// For `skip_serializing_if`: Go omits these fields.
pub(crate) fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn condition(status: bool, reason: &str, second: i64) -> Condition {
        Condition::new(
            "Ready",
            status,
            reason,
            "",
            Timestamp::from_second(second).unwrap(),
        )
    }

    #[test]
    fn the_time_of_a_transition_stays_while_the_status_does() {
        let mut conditions = vec![condition(true, "A", 1)];
        set(&mut conditions, condition(true, "A", 2));
        set(&mut conditions, condition(true, "B", 3));
        assert_eq!(conditions, [condition(true, "B", 1)]);

        set(&mut conditions, condition(false, "B", 4));
        assert_eq!(conditions, [condition(false, "B", 4)]);
    }

    #[test]
    fn a_patch_has_the_differences_alone() {
        let old = json!({"replicas": 1, "ready": 1, "same": 1});
        let new = json!({"replicas": 2, "same": 1});
        assert_eq!(
            difference(&old, &new),
            Some(json!({"replicas": 2, "ready": null}))
        );
        assert_eq!(difference(&new, &new), None);
    }
}
