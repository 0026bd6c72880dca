//! Restores the maps and lists that are still wanted after an apply has removed their last entry.
//!
//! [`remove`](super::merge::remove) leaves null there, as structured-merge-diff 6.3.0 and 6.3.3 do. Its versions
//! in between, which Kubernetes 1.36.0 has, leave an empty value, even an invalid one (issue 305).

use serde_json::{Value, json};
use svcnet_api::schema::Type;

use super::owners::Operation;
use super::path::PathElement;
use super::set::Set;
use super::shape::{ListType, Shape};
use super::walk::{element_of, index_items};

/// Restores the empty values that the applied configuration has.
pub(super) fn restore_applied(pruned: &mut Value, applied: &Value, schema: Option<Shape>) {
    let Some(shape) = schema else {
        return;
    };

    match (&mut *pruned, applied) {
        (Value::Null, Value::Object(_) | Value::Array(_)) if is_lost_as_null(shape) => {
            *pruned = applied.clone()
        }
        (Value::Object(fields), Value::Object(applied)) => {
            for (name, applied) in applied {
                if let Some(field) = fields.get_mut(name) {
                    restore_applied(field, applied, shape.child(name));
                }
            }
        }
        (Value::Array(list), Value::Array(applied)) if shape.list_type() == ListType::Map => {
            let applied = index_items(schema, applied);
            for item in list {
                if let Ok(element) = element_of(schema, item)
                    && let Some([applied]) = applied.get(&element).map(Vec::as_slice)
                {
                    restore_applied(item, applied, shape.items());
                }
            }
        }
        _ => {}
    }
}

/// Restores the maps that another manager owns itself, and not only through their entries.
pub(super) fn restore_owned(
    pruned: &mut Value,
    live: &Value,
    owned: &Set,
    operation: Operation,
    schema: Option<Shape>,
) {
    let Some(shape) = schema else {
        return;
    };

    match (pruned, live) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, field) in fields {
                let element = PathElement::Field(name.clone());
                let child = shape.child(name);
                let is_emptied = field.is_null() && live[name].as_object().is_some_and(|map| !map.is_empty());
                if is_emptied
                    && owned.has(&element)
                    && child.is_some_and(|child| stays_empty(child, operation))
                {
                    *field = json!({});
                } else if let Some(owned) = owned.subtree(&element) {
                    restore_owned(field, &live[name], owned, operation, child);
                }
            }
        }
        (Value::Array(list), Value::Array(live)) if shape.list_type() == ListType::Map => {
            let live = index_items(schema, live);
            for item in list {
                if let Ok(element) = element_of(schema, item)
                    && let Some(owned) = owned.subtree(&element)
                    && let Some([live]) = live.get(&element).map(Vec::as_slice)
                {
                    restore_owned(item, live, owned, operation, shape.items());
                }
            }
        }
        _ => {}
    }
}

/// Whether the decoder drops a null, although an empty value differs from a missing one.
fn is_lost_as_null(shape: Shape) -> bool {
    match shape {
        // Go omits empty maps and lists, but not structs.
        Shape::BuiltIn(_) => shape.type_() == Type::Object,
        Shape::Custom { node, .. } => {
            shape.type_() != Type::Any && !node.is_nullable() && node.default_value().is_none()
        }
        Shape::Unknown => false,
    }
}

/// An update also owns each map that it has created with entries, so its ownership does not show that an
/// empty one is valid.
fn stays_empty(shape: Shape, operation: Operation) -> bool {
    let is_valid = match shape {
        Shape::Custom { node, .. } => !node.requires_entries(),
        _ => operation == Operation::Apply,
    };
    is_valid && is_lost_as_null(shape) && !shape.is_atomic()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use svcnet_crd::schema::Schema;

    use super::super::owners::{Manager, Owners};
    use super::super::tests::Object;
    use super::super::updater::Updater;
    use super::*;

    #[test]
    fn an_applied_empty_struct_outlasts_its_entries() {
        let volume = |source: Value| json!({"spec": {"volumes": [{"name": "v", "emptyDir": source}]}});
        let mut pod = Object::new("v1", "Pod");
        pod.apply("a", &volume(json!({"medium": "Memory"}))).unwrap();
        pod.apply("a", &volume(json!({}))).unwrap();
        assert_eq!(pod.at("/spec/volumes/0/emptyDir"), json!({}));

        pod.apply("b", &volume(json!({"medium": "Memory"}))).unwrap();
        pod.apply("b", &json!({})).unwrap();
        assert_eq!(pod.at("/spec/volumes/0/emptyDir"), json!({}));
    }

    #[test]
    fn a_custom_kind_keeps_the_valid_empty_map_of_another_manager() {
        let map = json!({"type": "object", "additionalProperties": {"type": "string"}});
        let strict = json!({"type": "object", "required": ["a"], "properties": {"a": {"type": "string"}}});
        let properties = json!({"shared": map, "own": map, "strict": strict});
        let schema = Schema::new(&json!({"type": "object", "properties": properties})).unwrap();
        let updater = Updater {
            schema: Shape::root(Object::service().kind, Some(&schema)),
            api_version: "v1",
            other_schemas: BTreeMap::new(),
            reset: Set::default(),
            resets_one_version: true,
        };

        let created = json!({"shared": {}, "strict": {"a": "0"}});
        let creator = Manager::new("a", Operation::Update, "v1", "");
        let owners = updater.update(&json!({}), &created, Owners::default(), &creator);

        let filled = json!({"shared": {"a": "1"}, "own": {"a": "1"}, "strict": {"a": "1"}});
        let applier = Manager::new("b", Operation::Apply, "v1", "");
        let owners = updater
            .apply(&created, &filled, owners, &applier, true)
            .ok()
            .unwrap()
            .owners;

        let emptied = updater
            .apply(&filled, &json!({}), owners, &applier, false)
            .ok()
            .unwrap();
        assert_eq!(emptied.object.unwrap(), json!({"shared": {}, "strict": null}));
    }
}
