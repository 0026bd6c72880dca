//! Pod-level resources, which the containers of a pod share (`validatePodResources`).

use super::containers::validate_resources;
use crate::field::FieldError;
use crate::kinds::pod::is_windows;
use crate::quota::{listed, peak_resources};
use crate::rules::{Field, Fields};
use crate::types::is_pod_level;

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let resources = spec.get("resources");
    if !resources.is_set() {
        return Vec::new();
    }
    if is_windows(spec.value) {
        return vec![resources.forbidden("may not be set for a windows pod")];
    }

    let mut errors = validate_resources(&resources);
    let claims = resources.get("claims");
    if !claims.is_empty() {
        errors.push(claims.forbidden("claims may not be set for Resources at pod-level"));
    }

    for part in ["limits", "requests"] {
        for (name, _) in resources.value.entries(part) {
            if is_pod_level(name) {
                continue;
            }

            let path = resources.get(part).path.key(name);
            errors.push(FieldError::not_supported(
                path,
                name.as_str(),
                &["cpu", "hugepages-", "memory"],
            ));
        }
    }

    errors.extend(validate_containers_fit(spec, &resources));
    errors
}

/// `validatePodResourceConsistency`
fn validate_containers_fit(spec: &Field<'_>, resources: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for part in ["requests", "limits"] {
        let aggregate = peak_resources(spec.value, &|container| listed(&container["resources"], part));
        for (name, amount) in listed(resources.value, part) {
            // The limits of containers may add up to more, except for huge pages.
            let is_summed = part == "requests" || name.starts_with("hugepages-");
            if is_summed
                && let Some(sum) = aggregate.get(&name)
                && sum.exceeds(amount)
            {
                let detail = format!("must be greater than or equal to aggregate container {part} of {sum}");
                let path = resources.get(part).path.key(&name);
                errors.push(FieldError::invalid(path, amount.to_string(), detail));
            }
        }
    }

    let limits = listed(resources.value, "limits");
    for (index, container) in spec.value.list("containers").iter().enumerate() {
        for (name, amount) in listed(&container["resources"], "limits") {
            if let Some(limit) = limits.get(&name)
                && amount.exceeds(*limit)
            {
                // kube-apiserver's path, although there is no such field.
                let path = resources
                    .path
                    .child("containers")
                    .index(index)
                    .key(&name)
                    .child("limits");
                let detail = format!("must be less than or equal to pod limits of {limit}");
                errors.push(FieldError::invalid(path, amount.to_string(), detail));
            }
        }
    }

    errors
}
