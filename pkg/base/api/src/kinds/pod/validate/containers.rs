//! Containers: names, images, ports, mounts and resources.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{environment, probes, resize, restart, security, volumes};
use crate::field::{FieldError, FieldPath};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, PROTOCOLS, check_text};
use crate::types::nano_quantity;

/// One unit in the billionths of [`nano_quantity`].
const UNIT: i128 = 1_000_000_000;

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let volumes = volumes::names(spec);
    let main = spec.get("containers");
    let init = spec.get("initContainers");

    let mut errors = Vec::new();
    if main.is_empty() {
        errors.push(main.required(""));
    }

    let mut seen = HashSet::new();
    for container in [&init, &main].into_iter().flat_map(Field::items) {
        let name = container.get("name");
        errors.extend(name.check_required(names::dns_label));
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
        errors.extend(validate_container(&container, &volumes));
        errors.extend(restart::validate(&container));
        errors.extend(probes::validate_sleeps(&container, spec));
        errors.extend(resize::validate_policy(
            &container,
            spec.value.text("restartPolicy"),
        ));
    }

    errors.extend(
        init.items()
            .flat_map(|container| probes::validate_init(&container)),
    );
    errors.extend(validate_host_ports(spec));

    errors
}

pub(super) fn validate_container(container: &Field<'_>, volumes: &HashSet<&str>) -> Vec<FieldError> {
    let image = container.get("image");
    let trimmed = image.text().trim();
    let mut errors = Vec::new();
    if trimmed.is_empty() {
        errors.push(image.required(""));
    } else if trimmed != image.text() {
        errors.push(image.invalid("must not have leading or trailing whitespace"));
    }

    errors.extend(probes::validate(container));
    errors.extend(
        container
            .get("terminationMessagePolicy")
            .check_optional_one_of(&["File", "FallbackToLogsOnError"]),
    );

    errors.extend(validate_ports(&container.get("ports")));
    errors.extend(environment::validate(container));
    errors.extend(volumes::validate_mounts(container, volumes));
    errors.extend(
        container
            .get("imagePullPolicy")
            .check_optional_one_of(&volumes::PULL_POLICIES),
    );

    errors.extend(validate_resources(&container.get("resources")));
    errors.extend(security::validate_container(&container.get("securityContext")));
    errors
}

fn validate_ports(ports: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        errors.extend(name.check_optional(names::port_name));
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }

        let number = port.get("containerPort");
        if number.number() == 0 {
            errors.push(number.required(""));
        } else {
            errors.extend(number.check_port());
        }

        let host_port = port.get("hostPort");
        if host_port.number() != 0 {
            errors.extend(host_port.check_port());
        }
        errors.extend(port.get("protocol").check_required_one_of(&PROTOCOLS));
    }

    errors
}

/// Rejects a host port that is used twice.
fn validate_host_ports(spec: &Field<'_>) -> Vec<FieldError> {
    let containers = spec.get("containers");
    let has_host_network = spec.value.flag("hostNetwork");

    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    let ports = containers
        .items()
        .flat_map(|container| container.get("ports").items().collect::<Vec<_>>());
    for port in ports {
        let host_port = port.get("hostPort");
        if host_port.number() == 0 {
            continue;
        }

        if has_host_network && host_port.value != &port.value["containerPort"] {
            errors.push(host_port.invalid("must match `containerPort` when `hostNetwork` is true"));
        }

        let protocol = port.value.text("protocol");
        let ip = port.value.text("hostIP");
        let text = format!("{protocol}/{ip}/{}", host_port.number());
        if !seen.insert(text.clone()) {
            errors.push(FieldError::duplicate(host_port.path, text));
        }
    }

    errors
}

/// kube-apiserver validates the overhead of a pod or a RuntimeClass as the limits of a container.
pub(crate) fn validate_overhead(overhead: &Field<'_>, amounts: &Value) -> Vec<FieldError> {
    validate_resources(&Field::new(overhead.path.clone(), &json!({"limits": amounts})))
}

/// `ValidateContainerResourceRequirements`
pub(super) fn validate_resources(resources: &Field<'_>) -> Vec<FieldError> {
    let limits = resources.get("limits");
    let requests = resources.get("requests");
    let mut errors: Vec<FieldError> = [&limits, &requests]
        .into_iter()
        .flat_map(validate_amounts)
        .collect();

    for (name, request) in requests.value.as_object().into_iter().flatten() {
        let limit = &limits.value[name];
        if limit.is_null() {
            if !may_overcommit(name) {
                errors.push(limits.required("Limit must be set for non overcommitable resources"));
            }
            continue;
        }

        let amounts = [request, limit].map(|text| nano_quantity(text.as_str().unwrap_or_default()));
        let relation = match amounts {
            [Ok(request), Ok(limit)] if request != limit && !may_overcommit(name) => "equal to",
            [Ok(request), Ok(limit)] if request > limit => "less than or equal to",
            _ => continue,
        };

        let detail = format!(
            "must be {relation} {name} limit of {}",
            limit.as_str().unwrap_or_default()
        );
        errors.push(FieldError::invalid(
            requests.path.clone(),
            request.clone(),
            detail,
        ));
    }

    if has_resource(resources.value, is_huge_pages)
        && !has_resource(resources.value, |name| matches!(name, "cpu" | "memory"))
    {
        errors.push(resources.forbidden("HugePages require cpu or memory"));
    }

    errors
}

fn has_resource(resources: &Value, matches: fn(&str) -> bool) -> bool {
    resources
        .entries("limits")
        .chain(resources.entries("requests"))
        .any(|(name, _)| matches(name))
}

fn validate_amounts(list: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (name, amount) in list.value.as_object().into_iter().flatten() {
        let path: FieldPath = list.path.key(name);
        errors.extend(validate_container_resource_name(&path, name));

        let nano = nano_quantity(amount.as_str().unwrap_or_default()).unwrap_or_default();
        let detail = if nano < 0 {
            "must be greater than or equal to 0"
        } else if nano % UNIT != 0 && is_extended(name) {
            "must be an integer"
        } else {
            continue;
        };
        errors.push(FieldError::invalid(path, amount.clone(), detail));
    }

    errors
}

pub(crate) fn validate_container_resource_name(path: &FieldPath, name: &str) -> Vec<FieldError> {
    let mut errors = check_text(path, name, names::qualified_name);
    let is_standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || is_huge_pages(name);
    if !name.contains('/') && !is_standard {
        for detail in [
            "must be a standard resource type or fully qualified",
            "must be a standard resource for containers",
        ] {
            errors.push(FieldError::invalid(path.clone(), name, detail));
        }
    }

    errors
}

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// A resource of a device plugin, such as `example.com/gpu`.
fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

pub(crate) fn may_overcommit(name: &str) -> bool {
    !is_extended(name) && !is_huge_pages(name)
}
