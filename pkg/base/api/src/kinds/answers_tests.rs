//! Compares defaults and validation with `answers.json`: the responses of kube-apiserver 1.34.3 to a valid
//! object of each kind, and to the same object with changes, sent for creation or as an update. `base`
//! and `baseStatus` change the object before the update, and `statuses` are successive updates of its status.
//! Rows with `since` have the messages in the source of that version.

use serde_json::{Value, json};

use crate::kind::Kind;
use crate::registry::by_kind;
use crate::rules::Fields;

/// Sets a value by its JSON pointer, and removes it if it is null.
fn set(object: &mut Value, pointer: &str, value: &Value) {
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    let parent = parent
        .split('/')
        .skip(1)
        .fold(object, |node, segment| match node {
            Value::Array(items) => &mut items[segment.parse::<usize>().unwrap()],
            node => &mut node[segment],
        });
    match parent {
        Value::Array(items) => items[name.parse::<usize>().unwrap()] = value.clone(),
        Value::Object(fields) if value.is_null() => _ = fields.remove(name),
        parent => parent[name] = value.clone(),
    }
}

fn create(kind: &Kind, base: &Value, changes: &Value) -> Value {
    let mut object = base.clone();
    object["metadata"] = json!({"name": "a", "uid": "UID"});
    if kind.namespaced {
        object["metadata"]["namespace"] = json!("default");
    }

    for (pointer, value) in changes.as_object().into_iter().flatten() {
        set(&mut object, pointer, value);
    }

    if kind.status {
        object.as_object_mut().unwrap().remove("status");
    }
    (kind.default)(&mut object, None);
    object
}

/// Writes the statuses in turn, and returns the errors of the last write.
fn update_statuses(kind: &Kind, mut object: Value, statuses: &[Value]) -> (Value, Vec<String>) {
    let mut errors = Vec::new();
    for status in statuses {
        let old = object.clone();
        object["status"] = status.clone();
        (kind.default)(&mut object, Some(&old));
        errors = kind.messages(&object, Some(&old));
    }
    (object, errors)
}

/// The parts of an object that `stored` has.
fn select_fields(object: &Value, stored: &Value) -> Value {
    let mut selected = json!({});
    for name in stored.as_object().unwrap().keys() {
        selected[name] = match name.as_str() {
            "labels" | "annotations" => object["metadata"][name].clone(),
            _ => object[name].clone(),
        };
    }

    selected
}

#[test]
fn answers_are_those_of_kube_apiserver() {
    let recording: Value = serde_json::from_str(include_str!("answers.json")).unwrap();
    let mut differences = Vec::new();

    for row in recording.list("rows") {
        let name = row.text("kind");
        let changes = &row["set"];
        let base = &recording["bases"][name];
        let kind = by_kind(base.text("apiVersion"), name).unwrap();
        let mut old = create(kind, base, &row["base"]);
        if row.has("baseStatus") {
            old["status"] = row["baseStatus"].clone();
        }

        let (new, mut found) = if row.has("statuses") {
            update_statuses(kind, old, row.list("statuses"))
        } else if row.flag("update") {
            let mut new = old.clone();
            for (pointer, value) in changes.as_object().into_iter().flatten() {
                set(&mut new, pointer, value);
            }

            (kind.default)(&mut new, Some(&old));
            let found = kind.messages(&new, Some(&old));
            (new, found)
        } else {
            let new = create(kind, base, changes);
            let found = kind.messages(&new, None);
            (new, found)
        };

        let expected = row.list("errors").iter().filter_map(Value::as_str);
        let mut expected: Vec<String> = expected.map(str::to_string).collect();
        found.sort();
        found.dedup();
        expected.sort();

        if found != expected {
            differences.push(format!(
                "{name} {changes} {}\n  expected {expected:#?}\n  found {found:#?}",
                row["statuses"]
            ));
        }

        let stored = &row["stored"];
        if stored.is_object() && select_fields(&new, stored) != *stored {
            let actual = select_fields(&new, stored);
            differences.push(format!(
                "{name} {changes}\n  expected {stored}\n  stored   {actual}"
            ));
        }
    }

    assert!(
        differences.is_empty(),
        "{} differ:\n{}",
        differences.len(),
        differences.join("\n")
    );
}

/// The number of errors of an update that sets one value.
fn errors_after(kind: &Kind, old: &Value, pointer: &str, value: Value) -> usize {
    let mut new = old.clone();
    set(&mut new, pointer, &value);
    kind.messages(&new, Some(old)).len()
}

#[test]
fn an_invalid_object_of_an_earlier_release_can_be_updated_but_not_made_worse() {
    let recording: Value = serde_json::from_str(include_str!("answers.json")).unwrap();
    let kind = by_kind("batch/v1", "Job").unwrap();
    let invalid = json!({
        "/metadata/finalizers": ["a.test/held"],
        "/spec/completionMode": "Indexed",
        "/spec/completions": 5,
        "/spec/successPolicy": {"rules": [{}]},
        "/spec/template/spec/securityContext": {"sysctls": [{"name": "net..x-", "value": "1"}]},
    });
    let old = create(kind, &recording["bases"]["Job"], &invalid);

    assert_eq!(kind.messages(&old, None).len(), 2);

    assert_eq!(errors_after(kind, &old, "/metadata/finalizers", Value::Null), 0);
    assert_eq!(errors_after(kind, &old, "/status/active", json!(1)), 0);
    assert_eq!(errors_after(kind, &old, "/spec/suspend", json!(true)), 0);
    assert_eq!(errors_after(kind, &old, "/spec/parallelism", json!(200_000)), 1);
}
