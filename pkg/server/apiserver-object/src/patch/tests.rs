//! Patches as real clients send them.

use serde_json::{Value, json};
use svcnet_api::registry;

use super::*;

fn service() -> &'static Kind {
    registry::by_resource("", "v1", "services").unwrap()
}

fn strategic(current: Value, patch: Value) -> Value {
    apply(service(), PatchKind::Strategic, &patch, &current).unwrap()
}

fn ports(ports: Value) -> Value {
    json!({"spec": {"ports": ports}})
}

#[test]
fn list_items_merge_by_their_key() {
    let current = ports(json!([{"name": "a", "port": 80, "nodePort": 30080}, {"name": "b", "port": 81}]));
    let patch = ports(json!([{"port": 80, "targetPort": 8080}, {"name": "c", "port": 82}]));
    assert_eq!(
        strategic(current, patch),
        ports(json!([
            {"name": "a", "port": 80, "nodePort": 30080, "targetPort": 8080},
            {"name": "c", "port": 82},
            {"name": "b", "port": 81},
        ]))
    );
}

#[test]
fn kubectl_apply_replaces_a_port() {
    let current = ports(json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30081}]));
    let patch = json!({
        "spec": {
            "$setElementOrder/ports": [{"port": 82}, {"port": 81}],
            "ports": [{"name": "c", "port": 82}, {"$patch": "delete", "port": 80}],
        },
    });

    assert_eq!(
        strategic(current, patch),
        ports(json!([{"name": "c", "port": 82}, {"name": "b", "port": 81, "nodePort": 30081}]))
    );
}

#[test]
fn an_order_alone_sorts_and_leaves_other_items_in_place() {
    let current = ports(json!([{"port": 1}, {"port": 2}, {"port": 3}, {"port": 4}]));
    let patch = json!({"spec": {"$setElementOrder/ports": [{"port": 4}, {"port": 2}]}});
    // The order does not name 1 and 3: 1 stays before 2 and 4, 3 after what it came after.
    assert_eq!(
        strategic(current, patch),
        ports(json!([{"port": 1}, {"port": 3}, {"port": 4}, {"port": 2}]))
    );
}

#[test]
fn items_out_of_the_given_order_are_refused() {
    let patch = json!({
        "spec": {"$setElementOrder/ports": [{"port": 1}, {"port": 2}], "ports": [{"port": 2}, {"port": 1}]},
    });
    assert!(apply(service(), PatchKind::Strategic, &patch, &ports(json!([]))).is_err());
}

#[test]
fn directives_replace_and_delete() {
    let current = ports(json!([{"port": 80}, {"port": 81}]));
    let patch = ports(json!([{"$patch": "replace"}, {"port": 82}]));
    assert_eq!(strategic(current, patch), ports(json!([{"port": 82}])));

    let current = json!({"spec": {"selector": {"app": "a", "tier": "b"}}});
    let patch = json!({"spec": {"selector": {"$patch": "replace", "app": "c"}}});
    assert_eq!(
        strategic(current.clone(), patch),
        json!({"spec": {"selector": {"app": "c"}}})
    );

    let patch = json!({"spec": {"selector": {"$patch": "delete"}}});
    assert_eq!(
        strategic(current.clone(), patch),
        json!({"spec": {"selector": {}}})
    );

    let patch = json!({"spec": {"selector": {"$patch": "burn"}}});
    assert!(apply(service(), PatchKind::Strategic, &patch, &current).is_err());
}

#[test]
fn nulls_delete_and_lists_without_a_key_are_replaced() {
    let current = json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {"externalIPs": ["1.1.1.1"]}});
    let patch = json!({"metadata": {"labels": {"a": null, "x": null}}, "spec": {"externalIPs": ["2.2.2.2"]}});
    assert_eq!(
        strategic(current, patch),
        json!({"metadata": {"labels": {"b": "2"}}, "spec": {"externalIPs": ["2.2.2.2"]}})
    );
}

#[test]
fn lists_of_plain_values_are_sets() {
    let current = json!({"metadata": {"finalizers": ["a", "b"]}});
    let patch = json!({
        "metadata": {
            "$deleteFromPrimitiveList/finalizers": ["a"],
            "$setElementOrder/finalizers": ["c", "b"],
            "finalizers": ["c"],
        },
    });

    assert_eq!(
        strategic(current.clone(), patch),
        json!({"metadata": {"finalizers": ["c", "b"]}})
    );

    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["b"]}});
    assert_eq!(
        strategic(current, patch),
        json!({"metadata": {"finalizers": ["a"]}})
    );
}

fn pod_with_volume(volume: Value) -> Value {
    json!({"spec": {"volumes": [volume]}})
}

#[test]
fn retained_keys_drop_the_other_half_of_a_union() {
    let pod = registry::by_resource("", "v1", "pods").unwrap();
    let current = pod_with_volume(json!({"name": "v", "emptyDir": {}}));
    let patch = pod_with_volume(
        json!({"name": "v", "$retainKeys": ["name", "configMap"], "configMap": {"name": "c"}}),
    );

    assert_eq!(
        apply(pod, PatchKind::Strategic, &patch, &current).unwrap(),
        pod_with_volume(json!({"name": "v", "configMap": {"name": "c"}}))
    );

    let patch = pod_with_volume(json!({"name": "v", "$retainKeys": ["name"], "configMap": {"name": "c"}}));
    assert!(apply(pod, PatchKind::Strategic, &patch, &current).is_err());
}

#[test]
fn items_without_the_key_are_refused() {
    let patch = ports(json!([{"name": "x"}]));
    let error = apply(
        service(),
        PatchKind::Strategic,
        &patch,
        &ports(json!([{"port": 1}])),
    )
    .unwrap_err();

    assert!(
        error
            .message
            .contains("does not contain declared merge key: port"),
        "{error}"
    );
}

#[test]
fn custom_resources_take_no_strategic_patches() {
    let pool = registry::by_kind("metallb.io/v1beta1", "IPAddressPool").unwrap();
    let error = apply(
        pool,
        PatchKind::Strategic,
        &json!({}),
        &json!({"metadata": {"name": "p"}}),
    )
    .unwrap_err();

    assert_eq!(error.reason, Reason::UnsupportedMediaType);
}

#[test]
fn json_patches_treat_a_missing_member_or_value_as_null() {
    let current = json!({"spec": {"list": [1]}});
    let operations = json!([
        {"op": "test", "path": "/spec/a~1b", "value": null},
        {"op": "replace", "path": "/spec/a~1b", "value": 1},
        {"op": "replace", "path": "/spec/c"},
    ]);

    assert_eq!(
        json_patch(&current, operations).unwrap(),
        json!({"spec": {"list": [1], "a/b": 1, "c": null}})
    );

    for operation in [
        json!({"op": "replace", "path": "/status/a", "value": 1}),
        json!({"op": "replace", "path": "/spec/list/1", "value": 1}),
        json!({"op": "test", "path": "/spec/a", "value": 1}),
        json!({"op": "remove", "path": "/spec/a"}),
    ] {
        let error = json_patch(&current, json!([operation])).unwrap_err();
        assert_eq!(error.reason, Reason::Invalid, "{operation}");
    }
}

#[test]
fn negative_indices_count_from_the_end() {
    let operations = json!([
        {"op": "add", "path": "/list/-1", "value": 3},
        {"op": "remove", "path": "/list/-3"},
    ]);

    assert_eq!(
        json_patch(&json!({"list": [1, 2]}), operations).unwrap(),
        json!({"list": [2, 3]})
    );
}

#[test]
fn json_patches_fail_as_a_whole_and_say_why() {
    let current = json!({"metadata": {"labels": {"a": "1"}}});
    let valid = json!([{"op": "replace", "path": "/metadata/labels/a", "value": "2"}]);
    assert_eq!(
        apply(service(), PatchKind::Json, &valid, &current).unwrap(),
        json!({"metadata": {"labels": {"a": "2"}}})
    );

    let failing_test = json!([{"op": "test", "path": "/metadata/labels/a", "value": "9"}]);
    let error = apply(service(), PatchKind::Json, &failing_test, &current).unwrap_err();
    assert_eq!(error.reason, Reason::Invalid);
    assert!(apply(service(), PatchKind::Json, &json!([{"op": "fly"}]), &current).is_err());

    let null_document = json!([{"op": "replace", "path": "", "value": null}]);
    assert!(apply(service(), PatchKind::Json, &null_document, &current).is_err());
}

proptest::proptest! {
    /// Applying a strategic patch twice is applying it once, and an empty patch changes nothing.
    #[test]
    fn patches_settle(port in 1u16..5, target in 1u16..100, delete in proptest::bool::ANY) {
        let current = ports(json!([{"port": 1, "name": "a"}, {"port": 2, "name": "b"}]));
        let item = if delete {
            json!({"port": port, "$patch": "delete"})
        } else {
            json!({"port": port, "targetPort": target})
        };
        let once = strategic(current.clone(), ports(json!([item.clone()])));

        proptest::prop_assert_eq!(&strategic(once.clone(), ports(json!([item]))), &once);
        proptest::prop_assert_eq!(&strategic(current.clone(), json!({})), &current);
    }

    /// Hostile patches do not crash the server.
    #[test]
    fn no_patch_panics(text in r#"[\[\]{}:,"$a-z/0-9 ]{0,80}"#, directive in 0..4usize) {
        let directives = [
            "$patch",
            "$retainKeys",
            "$setElementOrder/ports",
            "$deleteFromPrimitiveList/ports",
        ];

        if let Ok(value) = serde_json::from_str::<Value>(&text) {
            for patch_kind in [PatchKind::Json, PatchKind::Merge, PatchKind::Strategic] {
                _ = apply(service(), patch_kind, &value, &ports(json!([{"port": 1}])));
                let patch = json!({"spec": {directives[directive]: value.clone(), "ports": value.clone()}});
                _ = apply(service(), patch_kind, &patch, &ports(json!([{"port": 1}])));
            }
        }
    }
}

#[test]
fn a_missing_merge_key_is_reported_in_gos_format() {
    let kind = service();
    let patch = json!({"spec": {"ports": [{"name": "x", "targetPort": null, "more": [1, "a"]}]}});
    let current = json!({"spec": {"ports": [{"port": 80}]}});
    let error = apply(kind, PatchKind::Strategic, &patch, &current).unwrap_err();

    assert_eq!(
        error.message,
        "map: map[more:[1 a] name:x targetPort:<nil>] does not contain declared merge key: port"
    );
}

fn json_patch(current: &Value, operations: Value) -> Result<Value, ApiError> {
    apply(service(), PatchKind::Json, &operations, current)
}

/// Found by fuzzing: the operations before the failed one could not be undone.
#[test]
fn a_move_that_fails_half_way_is_refused() {
    let current = ports(json!([{"port": 80}, {"port": 81}]));
    let operations = json!([
        {"op": "remove", "path": "/spec/ports/1"},
        {"op": "move", "from": "/spec/ports/0", "path": "/spec/ports/1"},
    ]);
    let error = json_patch(&current, operations).unwrap_err();

    assert_eq!(error.reason, Reason::Invalid);
}

/// A patch that nests `spec` one level deeper, this many times.
fn nesting_patch(times: usize) -> Value {
    let wrap = [
        json!({"op": "add", "path": "/new", "value": {}}),
        json!({"op": "move", "from": "/spec", "path": "/new/spec"}),
        json!({"op": "move", "from": "/new", "path": "/spec"}),
    ];
    std::iter::repeat_n(wrap, times).flatten().collect()
}

#[test]
fn patches_cannot_exhaust_stack_or_memory() {
    let current = json!({"spec": {"a": "text"}});
    let copies: Vec<Value> = (0..40)
        .map(|number| json!({"op": "copy", "from": "/spec", "path": format!("/spec/a{number}")}))
        .collect();

    assert_eq!(
        json_patch(&current, copies.into()).unwrap_err().reason,
        Reason::Invalid
    );

    // The object and `spec` take two levels.
    let nesting_max = crate::DEPTH_MAX - 2;
    let deepest = json_patch(&current, nesting_patch(nesting_max)).unwrap();
    assert!(crate::nests_deeper(&deepest, crate::DEPTH_MAX - 1));
    assert!(crate::check_depth(&deepest).is_ok());
    assert_eq!(
        json_patch(&current, nesting_patch(nesting_max + 1))
            .unwrap_err()
            .reason,
        Reason::Invalid
    );
    assert_eq!(
        json_patch(&current, nesting_patch(3000)).unwrap_err().reason,
        Reason::Invalid
    );
}
