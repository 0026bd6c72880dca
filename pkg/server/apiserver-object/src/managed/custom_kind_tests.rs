//! Owners and schema checks of custom kinds and untyped fields.

use super::tests::Object;
use super::*;

fn status_owner(version: &str, field: &str) -> Value {
    json!({
        "manager": version,
        "operation": "Update",
        "apiVersion": version,
        "fieldsType": "FieldsV1",
        "fieldsV1": {"f:status": {format!("f:{field}"): {}}},
    })
}

#[test]
fn a_custom_kind_protects_the_owners_of_status_only_in_the_written_version() {
    let metadata = json!({"managedFields": [status_owner("v1", "a"), status_owner("v2", "b")]});
    let live = json!({"metadata": metadata, "status": {"a": 1, "b": 2}});
    let writer = Manager::new("", Operation::Update, "v1", "");

    for (resets_one_version, expected) in [(true, &["v1"][..]), (false, &["v1", "v2"])] {
        let updater = Updater {
            schema: None,
            api_version: "v1",
            other_schemas: BTreeMap::new(),
            reset: [Path::fields(&["status"])].into_iter().collect(),
            resets_one_version,
        };
        let owners = updater.update(
            &live,
            &json!({"metadata": metadata}),
            Owners::of(&live).unwrap(),
            &writer,
        );
        let names: Vec<&str> = owners
            .entries
            .keys()
            .map(|manager| manager.name.as_str())
            .collect();

        assert_eq!(names, expected);
    }
}

#[test]
fn an_untyped_field_that_becomes_a_map_has_new_entries() {
    let scalar = json!({"a": 1});
    let map = json!({"a": {"b": 1}});
    let field = Set::from_iter([Path::fields(&["a"])]);
    let entry = Set::from_iter([Path::fields(&["a", "b"])]);

    let changes = super::merge::compare(&scalar, &map, None);
    assert_eq!(changes.modified, field);
    assert_eq!(changes.added, entry);

    let changes = super::merge::compare(&map, &scalar, None);
    assert_eq!(changes.modified, field);
    assert_eq!(changes.removed, entry);
}

#[test]
fn some_types_of_custom_kinds_are_left_to_validation() {
    let spec = json!({
        "type": "object",
        "properties": {
            "port": {"x-kubernetes-int-or-string": true},
            "address": {"type": "string", "format": "ipv4"},
        },
    });
    let schema = Schema::new(&json!({"type": "object", "properties": {"spec": spec}})).unwrap();
    let kind = Object::service().kind;

    for (spec, is_accepted) in [
        (json!({"port": []}), true),
        (json!({"port": {"a": 1}}), true),
        (json!({"address": 7}), true),
        (json!({"address": []}), false),
    ] {
        assert_eq!(
            check(kind, Some(&schema), &json!({"spec": spec})).is_ok(),
            is_accepted
        );
    }

    let built_in = check(
        kind,
        None,
        &json!({"spec": {"ports": [{"port": 1, "targetPort": []}]}}),
    );

    assert!(built_in.unwrap_err().message.contains("expected any scalar"));
}

#[test]
fn an_applied_empty_map_replaces_its_entries() {
    let map = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let mut nullable = map.clone();
    nullable["nullable"] = true.into();
    let list = json!({
        "type": "array",
        "items": {"type": "object", "required": ["key"], "properties": {"key": {"type": "string"}, "map": map}},
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["key"],
    });
    let any = json!({"x-kubernetes-preserve-unknown-fields": true});
    let properties = json!({"map": map, "omitted": map, "nullable": nullable, "any": any, "list": list});
    let schema = Schema::new(&json!({"type": "object", "properties": properties})).unwrap();

    let updater = Updater {
        schema: Shape::root(Object::service().kind, Some(&schema)),
        api_version: "v1",
        other_schemas: BTreeMap::new(),
        reset: Set::default(),
        resets_one_version: true,
    };
    let manager = Manager::new("a", Operation::Apply, "v1", "");
    let apply = |live: &Value, applied: &Value, owners| {
        updater
            .apply(live, applied, owners, &manager, false)
            .ok()
            .unwrap()
    };

    let full = json!({"a": "1"});
    let first = json!({
        "map": full,
        "omitted": full,
        "nullable": full,
        "any": full,
        "list": [{"key": "a", "map": full}],
    });
    let owners = apply(&json!({}), &first, Owners::default()).owners;

    // Where Kubernetes accepts the null, the result is the same as there.
    let second = json!({"map": {}, "nullable": {}, "any": {}, "list": [{"key": "a", "map": {}}]});
    assert_eq!(
        apply(&first, &second, owners).object.unwrap(),
        json!({"map": {}, "nullable": null, "any": null, "list": [{"key": "a", "map": {}}]})
    );
}
