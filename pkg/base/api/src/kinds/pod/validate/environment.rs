//! Environment variables of containers.

use std::collections::HashMap;

use super::volumes::check_no_backsteps;
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// The pod fields that an environment variable may refer to.
const FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const SOURCES: [&str; 5] = [
    "fieldRef",
    "resourceFieldRef",
    "configMapKeyRef",
    "secretKeyRef",
    "fileKeyRef",
];

pub(super) fn validate(container: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for variable in container.get("env").items() {
        errors.extend(variable.get("name").check_required(check_variable_name));
        errors.extend(validate_source(
            &variable.get("valueFrom"),
            variable.value.text("value"),
        ));
    }

    let sources = container.get("envFrom");
    for source in sources.items() {
        let mut count = 0;
        for field in ["configMapRef", "secretRef"] {
            let reference = source.get(field);
            if !reference.is_set() {
                continue;
            }

            count += 1;
            let name = reference.get("name");
            if name.is_empty() {
                errors.push(name.required(""));
            }
        }

        let detail = match count {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        errors.push(FieldError::invalid(sources.path.clone(), "", detail));
    }

    errors
}

/// Requires the volume of each `fileKeyRef` to be an `emptyDir` (`validateFileKeyRefVolumes`).
pub(super) fn validate_files(spec: &Field<'_>) -> Vec<FieldError> {
    let is_empty_dir: HashMap<&str, bool> = spec
        .value
        .list("volumes")
        .iter()
        .map(|volume| (volume.text("name"), volume.has("emptyDir")))
        .collect();

    let mut errors = Vec::new();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            for variable in container.get("env").items() {
                let file = variable.get("valueFrom").get("fileKeyRef");
                if !file.is_set() {
                    continue;
                }

                let name = file.get("volumeName");
                match is_empty_dir.get(name.text()) {
                    None => errors.push(FieldError::not_found(name.path.clone(), name.text())),
                    Some(false) => errors.push(name.invalid("referenced volume must be of type emptyDir")),
                    Some(true) => {}
                }
            }
        }
    }

    errors
}

fn check_variable_name(name: &str) -> Vec<String> {
    if name.chars().all(|c| (' '..='~').contains(&c) && c != '=') {
        return Vec::new();
    }

    let problem =
        "a valid environment variable name must consist only of printable ASCII characters other than '='";
    vec![problem.to_string()]
}

fn validate_source(source: &Field<'_>, value: &str) -> Vec<FieldError> {
    if !source.is_set() {
        return Vec::new();
    }

    let mut errors = Vec::new();
    let field = source.get("fieldRef").get("fieldPath");
    if source.value.has("fieldRef") {
        let is_entry = ["metadata.labels['", "metadata.annotations['"]
            .iter()
            .any(|map| field.text().starts_with(map) && field.text().ends_with("']"));
        if field.is_empty() {
            errors.push(field.required(""));
        } else if !is_entry && !FIELDS.contains(&field.text()) {
            let detail = format!(
                "error converting fieldPath: field label not supported: {}",
                field.text()
            );
            errors.push(field.invalid(detail));
        }
    }

    let resource = source.get("resourceFieldRef").get("resource");
    let is_huge_pages = ["limits.hugepages-", "requests.hugepages-"]
        .iter()
        .any(|prefix| resource.text().starts_with(prefix));
    if source.value.has("resourceFieldRef") && !is_huge_pages {
        errors.extend(resource.check_required_one_of(&RESOURCES));
    }

    for name in ["configMapKeyRef", "secretKeyRef"] {
        let reference = source.get(name);
        if reference.is_set() {
            errors.extend(reference.get("key").check_required(names::config_key));
        }
    }

    let file = source.get("fileKeyRef");
    if file.is_set() {
        errors.extend(file.get("key").check_required(check_variable_name));
        errors.extend(file.get("volumeName").check_required(names::dns_label));
        errors.extend(file.get("path").check_required(check_no_backsteps));
    }

    let detail = match SOURCES.iter().filter(|name| source.value.has(name)).count() {
        0 => {
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or \
             `fileKeyRef`"
        }
        _ if !value.is_empty() => "may not be specified when `value` is not empty",
        1 => return errors,
        _ => "may not have more than one field specified at a time",
    };

    errors.push(FieldError::invalid(source.path.clone(), "", detail));
    errors
}
