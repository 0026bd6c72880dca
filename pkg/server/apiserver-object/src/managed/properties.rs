//! Invariants that hold whatever several managers write to an object.

use proptest::prelude::*;

use super::tests::Object;
use super::*;

/// A configuration of labels, ports and finalizers.
fn any_configuration() -> impl Strategy<Value = Value> {
    let labels = prop::collection::btree_map("[a-d]", "[12]", 0..4);
    let ports = prop::collection::btree_map(1..5_u16, 1..3_u16, 0..4);
    let finalizers = prop::collection::btree_set("[a-c]", 0..3);
    (labels, ports, finalizers).prop_map(|(labels, ports, finalizers)| {
        let ports: Vec<Value> = ports
            .into_iter()
            .map(|(p, t)| json!({"port": p, "targetPort": t}))
            .collect();
        let mut configuration = json!({});
        if !labels.is_empty() {
            configuration["metadata"]["labels"] = json!(labels);
        }
        if !finalizers.is_empty() {
            configuration["metadata"]["finalizers"] = json!(finalizers);
        }
        if !ports.is_empty() {
            configuration["spec"]["ports"] = json!(ports);
        }
        configuration
    })
}

/// Whether an object has everything that a configuration has.
fn contains(object: &Value, configuration: &Value) -> bool {
    match (object, configuration) {
        (Value::Object(object), Value::Object(configuration)) => configuration
            .iter()
            .all(|(k, v)| object.get(k).is_some_and(|o| contains(o, v))),
        (Value::Array(object), Value::Array(configuration)) => configuration
            .iter()
            .all(|p| object.iter().any(|o| contains(o, p))),
        (object, configuration) => object == configuration,
    }
}

proptest! {
    /// Applying twice equals applying once; what a manager applied stays until another takes it by force; and
    /// when all managers apply nothing, nothing is left.
    #[test]
    fn applies_settle_and_respect_each_other(writes in prop::collection::vec((0..3_usize, any_configuration(), any::<bool>()), 1..10)) {
        let mut object = Object::service();
        let names = ["a", "b", "c"];
        let mut last: [Option<Value>; 3] = [None, None, None];
        for (manager, configuration, force) in writes {
            let before = object.stored.clone();
            match object.apply_to(names[manager], "", &configuration, force) {
                Ok(()) => {
                    let stored = object.stored.clone().unwrap();
                    prop_assert!(contains(&stored, &configuration), "{} does not say {}", stored, configuration);

                    object.apply_to(names[manager], "", &configuration, force).unwrap();
                    prop_assert_eq!(object.stored.as_ref(), Some(&stored), "a second time changes nothing");

                    if force {
                        last = [None, None, None];
                    }
                    last[manager] = Some(configuration);

                    for configuration in last.iter().flatten() {
                        prop_assert!(contains(&stored, configuration), "{} lost {}", stored, configuration);
                    }
                }
                Err(_) => {
                    prop_assert!(!force);
                    prop_assert_eq!(&object.stored, &before);
                }
            }
        }

        if object.stored.is_some() {
            for name in names {
                object.apply(name, &json!({})).unwrap();
            }

            prop_assert_eq!(object.owners(), []);

            for pointer in ["/metadata/labels", "/metadata/finalizers", "/spec/ports"] {
                prop_assert_eq!(object.at(pointer), Value::Null);
            }
        }
    }

    /// After any updates, every field has an owner, and no field is owned that does not exist.
    #[test]
    fn updates_leave_no_field_without_owner(writes in prop::collection::vec((0..3_usize, any_configuration()), 1..8)) {
        let mut object = Object::service();
        for (manager, configuration) in writes {
            object.update(["a", "b", "c"][manager], |new| {
                for field in ["labels", "finalizers"] {
                    new["metadata"].as_object_mut().unwrap().remove(field);
                }

                new["spec"] = json!({});
                // An object without owned fields is not tracked.
                new["metadata"]["annotations"] = json!({"kept": "1"});
                json_patch::merge(new, &configuration);
            });
            let stored = object.stored.as_ref().unwrap();
            let schema = Shape::root(object.kind, None);
            let existing = walk::fields_of(stored, schema).with_named_members(schema);
            let owned_fields = Owners::of(stored).unwrap().fields();

            for path in owned_fields.paths() {
                // The creators of containers own them.
                prop_assert!(existing.has_path(&path) || path.0.len() == 2, "{} is not there", path);
            }

            let mut unowned = walk::fields_of(stored, schema).difference(&owned_fields);
            unowned = unowned.recursive_difference(&["apiVersion", "kind", "spec"].iter().map(|n| Path::fields(&[n])).collect());
            unowned = unowned.difference(&["name", "namespace"].iter().map(|n| Path::fields(&["metadata", n])).collect());
            let unowned: Vec<String> = unowned.paths().iter().map(ToString::to_string).filter(|p| !p.starts_with(".metadata.managedFields")).collect();

            prop_assert!(unowned.is_empty(), "nobody owns {:?}", unowned);
        }
    }

    #[test]
    fn no_configuration_panics(text in r#"[\[\]{}:,"a-z/0-9 ]{0,60}"#, field in "(ports|selector|type|foo)") {
        if let Ok(value) = serde_json::from_str::<Value>(&text) {
            let mut object = Object::service();
            object.update("a", |new| new["spec"] = json!({"ports": [{"port": 1}, {"port": 1}]}));
            _ = object.apply("b", &json!({"spec": {field: value.clone()}}));
            _ = object.apply("b", &value);
        }
    }
}
