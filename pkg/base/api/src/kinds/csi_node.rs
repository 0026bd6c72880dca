//! CSINode: the storage drivers of a node. Kubelets create it when they start, and exit if they cannot.
//! Messages are those of kube-apiserver (pkg/apis/storage/validation).

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    namespaced: false,
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    Column {
        type_: "integer",
        ..column(
            "Drivers",
            "Drivers indicates the number of CSI drivers registered on the node",
            |node, _| json!(node["spec"].list("drivers").len()),
        )
    },
    AGE,
];

/// Go encodes a node without drivers as `null`, and clients expect a list.
fn default(new: &mut Value, _old: Option<&Value>) {
    set_default(ensure_object(new, "spec"), "drivers", json!([]));
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    let stored: HashMap<&str, _> = old
        .into_iter()
        .flat_map(|old| old["spec"].list("drivers"))
        .map(|driver| (driver.text("name"), immutable_fields(driver)))
        .collect();

    for driver in Field::of(new, "spec").get("drivers").items() {
        let name = driver.get("name");
        errors.extend(name.check_required(|name| names::dns_subdomain(&name.to_lowercase())));
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }

        let id = driver.get("nodeID");
        if id.is_empty() {
            errors.push(id.required(""));
        }

        let is_changed = stored
            .get(name.text())
            .is_some_and(|stored| *stored != immutable_fields(driver.value));
        if is_changed {
            errors.push(driver.invalid("field is immutable"));
        }
    }

    errors
}

/// The immutable fields of a driver. Its limit on attached volumes is mutable.
#[derive(PartialEq)]
struct ImmutableFields<'a> {
    node_id: &'a str,
    topology_keys: &'a [Value],
}

fn immutable_fields(driver: &Value) -> ImmutableFields<'_> {
    ImmutableFields {
        node_id: driver.text("nodeID"),
        topology_keys: driver.list("topologyKeys"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(drivers: Value) -> Value {
        let mut node = json!({"metadata": {"name": "n1"}, "spec": {"drivers": drivers}});
        default(&mut node, None);
        node
    }

    #[test]
    fn a_node_may_have_no_drivers() {
        let empty = node(Value::Null);
        assert_eq!(empty["spec"], json!({"drivers": []}));
        assert_eq!(KIND.messages(&empty, None), [""; 0]);
    }

    fn driver(id: &str, count: i64) -> Value {
        json!({"name": "disk.example.com", "nodeID": id, "allocatable": {"count": count}})
    }

    #[test]
    fn a_driver_is_named_once_and_keeps_its_id() {
        let old = node(json!([driver("a", 1)]));
        assert_eq!(KIND.messages(&node(json!([driver("a", 2)])), Some(&old)), [""; 0]);

        let errors = KIND.messages(&node(json!([driver("b", 1)])), Some(&old));
        assert!(errors[0].starts_with("spec.drivers[0]: Invalid value: "));
        assert!(errors[0].ends_with("field is immutable"));

        assert_eq!(
            KIND.messages(&node(json!([driver("a", 1), driver("a", 1), {"name": ""}])), None),
            [
                "spec.drivers[1].name: Duplicate value: \"disk.example.com\"",
                "spec.drivers[2].name: Required value",
                "spec.drivers[2].nodeID: Required value",
            ]
        );
    }
}
