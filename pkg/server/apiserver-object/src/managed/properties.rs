//! Invariants that hold whatever several managers write to an object.

use proptest::prelude::*;

use super::tests::Object;
use super::*;

const MANAGERS: [&str; 3] = ["a", "b", "c"];

#[derive(Debug)]
struct Write {
    /// An index into [`MANAGERS`].
    manager: usize,
    configuration: Value,
    /// Applies only to server-side apply.
    force: bool,
}

fn any_write() -> impl Strategy<Value = Write> {
    (0..MANAGERS.len(), any_configuration(), any::<bool>()).prop_map(|(manager, configuration, force)| {
        Write {
            manager,
            configuration,
            force,
        }
    })
}

/// A configuration of labels, ports and finalizers.
fn any_configuration() -> impl Strategy<Value = Value> {
    let labels = prop::collection::btree_map("[a-d]", "[12]", 0..4);
    let ports = prop::collection::btree_map(1..5_u16, 1..3_u16, 0..4);
    let finalizers = prop::collection::btree_set("[a-c]", 0..3);
    (labels, ports, finalizers).prop_map(|(labels, ports, finalizers)| {
        let ports: Vec<Value> = ports
            .into_iter()
            .map(|(port, target)| json!({"port": port, "targetPort": target}))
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
            .all(|(name, expected)| object.get(name).is_some_and(|found| contains(found, expected))),
        (Value::Array(object), Value::Array(configuration)) => configuration
            .iter()
            .all(|expected| object.iter().any(|found| contains(found, expected))),
        (object, configuration) => object == configuration,
    }
}

/// The fields that the manager of an update is expected to own.
fn ownable_fields(object: &Value, schema: Option<Shape>) -> Set {
    let subtrees = Set::from_iter([
        Path::fields(&["apiVersion"]),
        Path::fields(&["kind"]),
        Path::fields(&["spec"]),
        Path::fields(&["metadata", "managedFields"]),
        Path::fields(&["metadata", "name"]),
        Path::fields(&["metadata", "namespace"]),
    ]);

    walk::fields_of(object, schema).recursive_difference(&subtrees)
}

proptest! {
    /// Applying twice equals applying once; what a manager applied stays until another takes it by force; and
    /// when all managers apply nothing, nothing is left.
    #[test]
    fn applies_settle_and_respect_each_other(writes in prop::collection::vec(any_write(), 1..10)) {
        let mut object = Object::service();
        let mut last: [Option<Value>; 3] = [None, None, None];

        for Write { manager, configuration, force } in writes {
            let name = MANAGERS[manager];
            let before = object.stored.clone();
            if object.apply_to(name, &Subresource::None, &configuration, force).is_err() {
                prop_assert!(!force);
                prop_assert_eq!(&object.stored, &before);
                continue;
            }

            let stored = object.stored.clone().unwrap();
            prop_assert!(contains(&stored, &configuration), "{} lacks {}", stored, configuration);

            object.apply_to(name, &Subresource::None, &configuration, force).unwrap();
            prop_assert_eq!(object.stored.as_ref(), Some(&stored), "a second time changes nothing");

            if force {
                last = [None, None, None];
            }
            last[manager] = Some(configuration);

            for configuration in last.iter().flatten() {
                prop_assert!(contains(&stored, configuration), "{} lost {}", stored, configuration);
            }
        }

        if object.stored.is_some() {
            for name in MANAGERS {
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
    fn updates_leave_no_field_without_owner(writes in prop::collection::vec(any_write(), 1..8)) {
        let mut object = Object::service();

        for Write { manager, configuration, .. } in writes {
            object.update(MANAGERS[manager], |new| {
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
                prop_assert!(existing.has_path(&path) || path.elements.len() == 2, "{} is not there", path);
            }

            let unowned = ownable_fields(stored, schema).difference(&owned_fields);
            prop_assert!(unowned.is_empty(), "nobody owns {:?}", unowned.paths());
        }
    }

    #[test]
    fn no_configuration_panics(
        text in r#"[\[\]{}:,"a-z/0-9 ]{0,60}"#,
        field in "(ports|selector|type|foo)",
    ) {
        if let Ok(value) = serde_json::from_str::<Value>(&text) {
            let mut object = Object::service();
            object.update("a", |new| new["spec"] = json!({"ports": [{"port": 1}, {"port": 1}]}));
            _ = object.apply("b", &json!({"spec": {field: value.clone()}}));
            _ = object.apply("b", &value);
        }
    }
}
