//! The `spec` of pods that controllers create from a template. It stays JSON, so that all its fields are
//! copied.

use k8s_openapi::api::core::v1::Toleration;
use serde_json::{Value, json};

use crate::fields::Fields as _;

/// Appends a toleration, or replaces those that differ from it only in `tolerationSeconds`.
pub fn add_toleration(spec: &mut Value, toleration: &Toleration) {
    let toleration = json!(toleration);
    let Value::Array(tolerations) = &mut spec["tolerations"] else {
        spec["tolerations"] = json!([toleration]);
        return;
    };

    for existing in tolerations.iter_mut() {
        let fields = ["key", "operator", "value", "effect"];
        if fields.into_iter().all(|name| existing[name] == toleration[name]) {
            existing.clone_from(&toleration);
        }
    }
    if !tolerations.contains(&toleration) {
        tolerations.push(toleration);
    }
}

/// Replaces the required node affinity by one that selects this node.
pub fn require_node(spec: &mut Value, node: &str) {
    let field = json!({
        "key": "metadata.name",
        "operator": "In",
        "values": [node],
    });
    spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
}

/// Adds an environment variable from the downward API to each container that does not define it.
pub fn add_field_variable(spec: &mut Value, name: &str, field_path: &str) {
    for list in ["initContainers", "containers"] {
        let Some(containers) = spec[list].as_array_mut() else {
            continue;
        };
        for container in containers {
            add_to_container(container, name, field_path);
        }
    }
}

fn add_to_container(container: &mut Value, name: &str, field_path: &str) {
    let variables = &mut container["env"];
    if variables.is_null() {
        *variables = json!([]);
    }

    if let Some(variables) = variables.as_array_mut()
        && variables.iter().all(|variable| variable.text("name") != name)
    {
        variables.push(json!({
            "name": name,
            "valueFrom": {"fieldRef": {"fieldPath": field_path}},
        }));
    }
}

/// The volumes, with their names.
pub fn named_volumes(spec: &Value) -> impl Iterator<Item = (Option<&str>, &Value)> {
    let volumes = spec.list("volumes");
    volumes.iter().map(|volume| (volume["name"].as_str(), volume))
}
