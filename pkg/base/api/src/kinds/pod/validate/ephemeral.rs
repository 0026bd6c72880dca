//! Ephemeral containers, which `kubectl debug` adds to a running pod. They cannot be removed.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::containers::validate_container;
use super::volumes;
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// Fields that would have no effect, or would change the pod's scheduling requirements.
const FORBIDDEN_FIELDS: [&str; 8] = [
    "lifecycle",
    "livenessProbe",
    "ports",
    "readinessProbe",
    "resources",
    "restartPolicy",
    "restartPolicyRules",
    "startupProbe",
];

/// Checks an update. `old` is the stored spec.
pub(super) fn validate(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let list = spec.get("ephemeralContainers");
    let before = old.list("ephemeralContainers");
    let after = spec.value.list("ephemeralContainers");
    if before == after {
        return Vec::new();
    }

    let mut errors = Vec::new();
    let current: HashMap<&str, &Value> = after
        .iter()
        .rev()
        .map(|container| (container.text("name"), container))
        .collect();
    for container in before {
        let name = container.text("name");
        let change = match current.get(name) {
            None => "removed",
            Some(updated) if *updated != container => "changed",
            Some(_) => continue,
        };
        errors.push(list.forbidden(&format!(
            "existing ephemeral containers \"{name}\" may not be {change}\n"
        )));
    }

    let targets: HashSet<&str> = container_names(spec, "containers").collect();
    let mut seen = targets.clone();
    seen.extend(container_names(spec, "initContainers"));
    let volumes = volumes::names(spec);

    for container in list.items() {
        let target = container.get("targetContainerName");
        if !target.is_empty() && !targets.contains(target.text()) {
            errors.push(FieldError::not_found(target.path.clone(), target.text()));
        }

        let name = container.get("name");
        errors.extend(name.check_required(names::dns_label));
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }

        for name in FORBIDDEN_FIELDS {
            let field = container.get(name);
            if !field.is_empty() && !field.value.as_object().is_some_and(Map::is_empty) {
                errors.push(field.forbidden("cannot be set for an Ephemeral Container"));
            }
        }
        errors.extend(validate_container(&container, &volumes));
    }

    errors
}

fn container_names<'a>(spec: &Field<'a>, list: &str) -> impl Iterator<Item = &'a str> {
    spec.value
        .list(list)
        .iter()
        .map(|container| container.text("name"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::pod::KIND;

    fn pod(ephemeral: Value) -> Value {
        let mut pod = json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"containers": [{"name": "web", "image": "nginx"}]},
        });
        pod["spec"]["ephemeralContainers"] = ephemeral;
        (KIND.default)(&mut pod, None);
        pod
    }

    fn update_errors(new: Value, old: Value) -> Vec<String> {
        KIND.messages(&pod(new), Some(&pod(old)))
    }

    #[test]
    fn containers_for_debugging_are_added_and_stay() {
        let one =
            json!({"name": "debugger-a", "image": "busybox", "stdin": true, "targetContainerName": "web"});
        let other = json!({"name": "debugger-b", "image": "busybox"});
        assert!(update_errors(json!([one]), Value::Null).is_empty());
        assert!(update_errors(json!([one, other]), json!([one])).is_empty());

        let removed = update_errors(json!([other]), json!([one]));
        assert!(
            removed[0].contains("\"debugger-a\" may not be removed"),
            "{removed:?}"
        );

        for (container, expected) in [
            (json!({"name": "web", "image": "i"}), "Duplicate value"),
            (json!({"name": "d"}), "image: Required value"),
            (
                json!({"name": "d", "image": "i", "targetContainerName": "x"}),
                "targetContainerName: Not found: \"x\"",
            ),
            (
                json!({"name": "d", "image": "i", "ports": [{"containerPort": 80}]}),
                "cannot be set",
            ),
        ] {
            let found = update_errors(json!([container]), Value::Null);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].contains(expected), "{found:?}");
        }
    }
}
