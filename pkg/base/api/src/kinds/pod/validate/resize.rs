//! In-place resizing: `resizePolicy`, and updates through `pods/resize` (pkg/apis/core/validation,
//! ValidatePodResize).

use std::collections::HashSet;

use serde_json::Value;

use super::super::resources::qos_class;
use crate::field::{FieldError, FieldPath};
use crate::kinds::pod::is_windows;
use crate::rules::{Field, Fields};
use crate::types::{is_sidecar, nano_quantity};
use crate::wellknown::ANNOTATION_MIRROR;

const RESIZABLE: [&str; 2] = ["cpu", "memory"];
const POLICIES: [&str; 2] = ["NotRequired", "RestartContainer"];
const PARTS: [&str; 2] = ["requests", "limits"];

/// Validates the `resizePolicy` of a container.
pub(super) fn validate_policy(container: &Field<'_>, restart_policy: &str) -> Vec<FieldError> {
    let policies = container.get("resizePolicy");
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for policy in policies.items() {
        let resource = policy.get("resourceName").text();
        let restart = policy.get("restartPolicy").text();
        if !seen.insert(resource) {
            errors.push(FieldError::duplicate(policy.path.clone(), resource));
        }

        // kube-apiserver reports these errors at the list, not at the item.
        for (value, supported) in [(resource, &RESIZABLE), (restart, &POLICIES)] {
            if value.is_empty() {
                errors.push(policies.required(""));
            } else if !supported.contains(&value) {
                errors.push(FieldError::not_supported(policies.path.clone(), value, supported));
            }
        }

        if restart_policy == "Never" && restart != "NotRequired" {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errors.push(FieldError::invalid(policies.path.clone(), restart, detail));
        }
    }

    let mut reported = HashSet::new();
    errors.retain(|error| reported.insert(error.clone()));
    errors
}

/// Rejects a pod that cannot be resized at all.
pub(super) fn validate_pod(old: &Value) -> Option<FieldError> {
    let detail = if old["metadata"]["annotations"].has(ANNOTATION_MIRROR) {
        "static pods cannot be resized"
    } else if is_windows(&old["spec"]) {
        "windows pods cannot be resized"
    } else {
        return None;
    };

    // This is how kube-apiserver prints an empty path.
    Some(FieldError::forbidden(FieldPath::new("[]"), detail))
}

/// Validates the difference between two specs.
pub(super) fn validate_change(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let class = match old["status"].text("qosClass") {
        "" => qos_class(&old["spec"]),
        class => class,
    };
    if qos_class(spec.value) != class {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(spec.path.clone(), class, detail));
    }

    // A kubelet that can resize reports the resources of its running containers.
    let running = old["status"]
        .list("containerStatuses")
        .iter()
        .find(|status| status["state"].has("running"));
    if running.is_some_and(|status| !status.has("resources")) {
        errors.push(spec.forbidden("Pod running on node without support for resize"));
    }

    let lists = ["containers", "initContainers"];
    let reordered = lists
        .map(|list| validate_order(spec, &old["spec"], list))
        .concat();
    if !reordered.is_empty() {
        errors.extend(reordered);
        return errors;
    }

    let init_containers = container_pairs(spec, &old["spec"], "initContainers");
    let containers = container_pairs(spec, &old["spec"], "containers");
    for (new, old) in init_containers.iter().chain(&containers) {
        errors.extend(validate_not_removed(
            &new.get("resources"),
            &old["resources"],
            "resource",
        ));
    }
    errors.extend(validate_pod_level(spec, &old["spec"]));

    // A mutating webhook may have changed any field.
    let is_rest_changed = without_resources(spec.value) != without_resources(&old["spec"]);
    if is_rest_changed
        || containers
            .iter()
            .any(|(new, old)| resources_differ(new.value, old, &RESIZABLE))
    {
        errors.push(spec.forbidden("only cpu and memory resources are mutable"));
    }

    for (new, old) in &init_containers {
        errors.extend(validate_init_container(new, old));
    }

    errors
}

/// Pairs each container of a list with the stored one at the same index.
fn container_pairs<'a>(spec: &Field<'a>, old: &'a Value, list: &str) -> Vec<(Field<'a>, &'a Value)> {
    spec.get(list).items().zip(old.list(list)).collect()
}

fn validate_pod_level(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let resources = spec.get("resources");
    if !resources.is_set() && old.has("resources") {
        return vec![resources.forbidden("pod-level resources cannot be removed")];
    }

    let mut errors = validate_not_removed(&resources, &old["resources"], "pod-level resource");
    if resources_differ(spec.value, old, &RESIZABLE) {
        errors.push(spec.forbidden("only cpu and memory resources are mutable at pod-level"));
    }

    errors
}

fn validate_init_container(new: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if resources_differ(new.value, old, &RESIZABLE) {
        errors
            .push(new.forbidden("only cpu and memory resources for init or sidecar containers are mutable"));
    }

    let restarts = new
        .value
        .list("resizePolicy")
        .iter()
        .any(|policy| policy["restartPolicy"] == "RestartContainer");
    if restarts && !is_sidecar(old) && resources_differ(new.value, old, &[]) {
        let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        errors.push(new.forbidden(detail));
    }

    errors
}

fn without_resources(spec: &Value) -> Value {
    let mut spec = spec.clone();
    spec["resources"] = Value::Null;
    for list in ["containers", "initContainers"] {
        for container in spec.objects_mut(list) {
            container.remove("resources");
            container.remove("resizePolicy");
        }
    }

    spec
}

fn validate_order(spec: &Field<'_>, old: &Value, list: &str) -> Vec<FieldError> {
    let containers = spec.get(list);
    if spec.value.list(list).len() != old.list(list).len() {
        return vec![containers.forbidden(&format!("{list} may not be added or removed on resize"))];
    }

    let detail = format!("{list} may not be renamed or reordered on resize");
    containers
        .items()
        .zip(old.list(list))
        .filter(|(new, old)| new.value["name"] != old["name"])
        .map(|(new, _)| new.get("name").forbidden(&detail))
        .collect()
}

/// Rejects the removal of a request or a limit.
fn validate_not_removed(resources: &Field<'_>, old: &Value, noun: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for part in PARTS {
        if old
            .entries(part)
            .any(|(name, _)| !resources.value[part].has(name))
        {
            let detail = format!("{noun} {part} cannot be removed");
            errors.push(resources.get(part).forbidden(&detail));
        }
    }

    errors
}

/// Whether the resize policy or the resources of a container or pod differ, apart from the `mutable` ones.
fn resources_differ(new: &Value, old: &Value, mutable: &[&str]) -> bool {
    new.list("resizePolicy") != old.list("resizePolicy")
        || new["resources"].list("claims") != old["resources"].list("claims")
        || PARTS
            .iter()
            .any(|part| immutable_amounts(new, part, mutable) != immutable_amounts(old, part, mutable))
}

fn immutable_amounts<'a>(
    owner: &'a Value,
    part: &'a str,
    mutable: &[&str],
) -> Vec<(&'a String, Option<i128>)> {
    owner["resources"]
        .entries(part)
        .filter(|(name, _)| !mutable.contains(&name.as_str()))
        .map(|(name, amount)| (name, nano_quantity(amount).ok()))
        .collect()
}
