//! Defaulting and validation of lists about as long as a request can hold. No duration is asserted, but a
//! quadratic check takes minutes at this length, and the test runner reports the test as slow.

use serde_json::{Value, json};

use crate::registry::by_kind;

const LENGTH: usize = 30_000;

fn list(item: impl Fn(usize, String) -> Value) -> Value {
    (1..=LENGTH)
        .map(|number| item(number, format!("n{number}")))
        .collect()
}

/// Updates an object whose last item at `pointer` then repeats the first, and returns the errors.
fn errors_with_duplicate(version: &str, kind: &str, pointer: &str, mut old: Value) -> Vec<String> {
    let kind = by_kind(version, kind).unwrap();
    old["metadata"] = json!({"name": "a"});
    if kind.namespaced {
        old["metadata"]["namespace"] = json!("default");
    }
    (kind.default)(&mut old, None);

    let mut new = old.clone();
    let items = new.pointer_mut(pointer).unwrap();
    items[LENGTH - 1] = items[0].clone();
    (kind.default)(&mut new, Some(&old));
    kind.messages(&new, Some(&old))
}

fn reports_last_item(error: &str) -> bool {
    let index = format!("[{}]", LENGTH - 1);
    error.contains(&index) && (error.contains("Duplicate") || error.contains("overlaps"))
}

#[test]
fn a_duplicate_is_found_at_the_end_of_a_long_list() {
    let ports = list(|number, name| json!({"name": name, "port": number, "nodePort": number}));
    let mounts = list(|_, name| json!({"name": name, "mountPath": name}));
    let container = json!({"name": "c", "image": "i", "volumeMounts": mounts});
    let pod = json!({
        "volumes": list(|_, name| json!({"name": name})),
        "containers": [container],
    });
    let addresses = list(|_, name| json!({"type": "Hostname", "address": name}));
    let drivers = list(|_, name| json!({"name": name, "nodeID": "n"}));
    let ranges = list(|number, _| json!(format!("10.0.{}.{}/32", number / 256, number % 256)));

    for (version, kind, pointer, object) in [
        (
            "v1",
            "Service",
            "/spec/ports",
            json!({"spec": {"type": "NodePort", "ports": ports}}),
        ),
        (
            "v1",
            "PodTemplate",
            "/template/spec/volumes",
            json!({"template": {"spec": pod}}),
        ),
        (
            "v1",
            "Node",
            "/status/addresses",
            json!({"status": {"addresses": addresses}}),
        ),
        (
            "storage.k8s.io/v1",
            "CSINode",
            "/spec/drivers",
            json!({"spec": {"drivers": drivers}}),
        ),
        (
            "metallb.io/v1beta1",
            "IPAddressPool",
            "/spec/addresses",
            json!({"spec": {"addresses": ranges}}),
        ),
    ] {
        let errors = errors_with_duplicate(version, kind, pointer, object);

        assert!(
            errors.iter().any(|error| reports_last_item(error)),
            "{kind}: {errors:?}"
        );
    }
}
