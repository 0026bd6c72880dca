//! Volumes, and their mounts in containers.

use std::collections::HashSet;

use crate::field::FieldError;
use crate::kinds::storage::{claim, csi};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// The order in which kube-apiserver looks for sources.
const SOURCES: [&str; 8] = [
    "emptyDir",
    "hostPath",
    "secret",
    "nfs",
    "persistentVolumeClaim",
    "downwardAPI",
    "configMap",
    "projected",
];
const HOST_PATH_TYPES: [&str; 8] = [
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
pub(super) const PULL_POLICIES: [&str; 3] = ["Always", "IfNotPresent", "Never"];
const MODE_MAX: i64 = 0o777;
/// The minimum token lifetime, in seconds.
const TOKEN_LIFETIME_MIN: i64 = 600;

pub(super) fn validate(volumes: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for volume in volumes.items() {
        errors.extend(validate_source(&volume));

        let name = volume.get("name");
        errors.extend(name.check_required(names::dns_label));
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
    }

    errors
}

/// Requires the `reference` of image volumes. This applies only to Pods: a template may leave the reference
/// to a mutating webhook.
pub(super) fn validate_image_references(volumes: &Field<'_>) -> Vec<FieldError> {
    volumes
        .items()
        .map(|volume| volume.get("image"))
        .filter(Field::is_set)
        .flat_map(|image| require_field(&image, "reference"))
        .collect()
}

/// Validates the names of the claims that are created for the generic ephemeral volumes of a Pod.
pub(super) fn validate_ephemeral_claims(volumes: &Field<'_>, pod_name: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut created = HashSet::new();
    for volume in volumes.items() {
        let name = volume.get("name");
        if !volume.value.has("ephemeral") || pod_name.is_empty() || name.is_empty() {
            continue;
        }

        let claim_name = format!("{pod_name}-{}", name.text());
        for message in names::dns_subdomain(&claim_name) {
            errors.push(name.invalid(format!("PVC name {claim_name:?}: {message}")));
        }
        created.insert(claim_name);
    }

    for volume in volumes.items() {
        let claim_name = volume.get("persistentVolumeClaim").get("claimName");
        if created.contains(claim_name.text()) {
            let detail = "must not reference a PVC that gets created for an ephemeral volume";
            errors.push(claim_name.invalid(detail));
        }
    }

    errors
}

/// Requires that block devices come from claims.
pub(super) fn validate_device_sources(spec: &Field<'_>) -> Vec<FieldError> {
    let without_claim: HashSet<&str> = spec
        .value
        .list("volumes")
        .iter()
        .filter(|volume| !volume.has("persistentVolumeClaim") && !volume.has("ephemeral"))
        .map(|volume| volume.text("name"))
        .collect();

    let mut errors = Vec::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            for device in container.get("volumeDevices").items() {
                let name = device.get("name");
                if without_claim.contains(name.text()) {
                    errors.push(name.invalid(
                        "can only use volume source type of PersistentVolumeClaim or Ephemeral \
                         for block mode",
                    ));
                }
            }
        }
    }

    errors
}

pub(super) fn names<'a>(spec: &Field<'a>) -> HashSet<&'a str> {
    spec.value
        .list("volumes")
        .iter()
        .map(|volume| volume.text("name"))
        .collect()
}

fn validate_source(volume: &Field<'_>) -> Vec<FieldError> {
    let mut sources: Vec<&str> = volume
        .value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, source)| *name != "name" && !source.is_null())
        .map(|(name, _)| name.as_str())
        .collect();
    sources.sort_by_key(|name| {
        SOURCES
            .iter()
            .position(|known| known == name)
            .unwrap_or(SOURCES.len())
    });

    let Some((&first, others)) = sources.split_first() else {
        return vec![volume.required("must specify a volume type")];
    };

    let mut errors: Vec<FieldError> = others
        .iter()
        .map(|name| {
            volume
                .get(name)
                .forbidden("may not specify more than 1 volume type")
        })
        .collect();

    let source = volume.get(first);
    errors.extend(match first {
        "emptyDir" => {
            let size = source.get("sizeLimit");
            if size.text().starts_with('-') {
                vec![size.forbidden("SizeLimit field must be a valid resource quantity")]
            } else {
                Vec::new()
            }
        }
        "hostPath" => validate_host_path(&source),
        "image" => Vec::from_iter(source.get("pullPolicy").check_optional_one_of(&PULL_POLICIES)),
        "secret" => [require_field(&source, "secretName"), validate_files(&source)].concat(),
        "configMap" => [require_field(&source, "name"), validate_files(&source)].concat(),
        "persistentVolumeClaim" => require_field(&source, "claimName"),
        "ephemeral" => claim::validate_template(&source.get("volumeClaimTemplate")),
        "csi" => csi::validate_inline_source(&source),
        "downwardAPI" => validate_files(&source),
        "projected" => source
            .get("sources")
            .items()
            .flat_map(|source| validate_projected(&source))
            .chain(validate_files(&source))
            .collect(),
        _ => Vec::new(),
    });

    errors
}

fn require_field(source: &Field<'_>, name: &str) -> Vec<FieldError> {
    let field = source.get(name);
    if field.is_empty() {
        vec![field.required("")]
    } else {
        Vec::new()
    }
}

pub(crate) fn validate_host_path(source: &Field<'_>) -> Vec<FieldError> {
    let path = source.get("path");
    let mut errors = match path.text() {
        "" => vec![path.required("")],
        _ => path.check(check_no_backsteps),
    };
    errors.extend(source.get("type").check_optional_one_of(&HOST_PATH_TYPES));
    errors
}

/// Validates the modes and paths of the files that a volume projects.
fn validate_files(source: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    errors.extend(validate_mode(&source.get("defaultMode")));

    for item in source.get("items").items() {
        let path = item.get("path");
        if path.is_empty() {
            errors.push(path.required(""));
        }
        errors.extend(path.check_optional(check_descending_path));
        errors.extend(validate_mode(&item.get("mode")));
    }

    errors
}

fn validate_mode(mode: &Field<'_>) -> Option<FieldError> {
    if !mode.is_set() || (0..=MODE_MAX).contains(&mode.number()) {
        return None;
    }
    Some(mode.invalid("must be a number between 0 and 0777 (octal), both inclusive"))
}

fn validate_projected(source: &Field<'_>) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = ["secret", "configMap", "downwardAPI"]
        .iter()
        .flat_map(|name| validate_files(&source.get(name)))
        .collect();

    let token = source.get("serviceAccountToken");
    let lifetime = token.get("expirationSeconds");
    if lifetime.is_set() && lifetime.number() < TOKEN_LIFETIME_MIN {
        errors.push(lifetime.invalid("may not specify a duration less than 10 minutes"));
    }
    if token.is_set() {
        errors.extend(require_field(&token, "path"));
    }

    errors
}

/// Follows kube-apiserver's `ValidateVolumeMounts` and `ValidateVolumeDevices`.
pub(super) fn validate_mounts(container: &Field<'_>, volumes: &HashSet<&str>) -> Vec<FieldError> {
    let mounts = container.get("volumeMounts");
    let devices = container.get("volumeDevices");

    let mut errors = Vec::new();
    for (list, path) in [(&mounts, "mountPath"), (&devices, "devicePath")] {
        let mut seen = HashSet::new();
        for mount in list.items() {
            let name = mount.get("name");
            let path = mount.get(path);

            if name.is_empty() {
                errors.push(name.required(""));
            }
            if !volumes.contains(name.text()) {
                errors.push(FieldError::not_found(name.path.clone(), name.text()));
            }

            if path.is_empty() {
                errors.push(path.required(""));
            }
            if !seen.insert(path.text()) {
                errors.push(path.invalid("must be unique"));
            }
        }
    }

    for mount in mounts.items() {
        let expression = mount.get("subPathExpr");
        if !mount.get("subPath").is_empty() && !expression.is_empty() {
            errors.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
        } else {
            // kube-apiserver leaves out the index in the paths of these fields, and of `mountPropagation`.
            for name in ["subPath", "subPathExpr"] {
                errors.extend(
                    mount
                        .get_below(&mounts.path, name)
                        .check_optional(check_descending_path),
                );
            }
        }

        let propagation = mount.get_below(&mounts.path, "mountPropagation");
        errors.extend(propagation.check_optional_one_of(&["Bidirectional", "HostToContainer", "None"]));
    }

    errors
}

/// Checks a path within a volume, like kube-apiserver's `validateLocalDescendingPath`.
fn check_descending_path(path: &str) -> Vec<String> {
    let mut problems = check_no_backsteps(path);
    if path.starts_with('/') {
        problems.insert(0, "must be a relative path".to_string());
    }
    problems
}

pub(super) fn check_no_backsteps(path: &str) -> Vec<String> {
    if path.split('/').any(|part| part == "..") {
        vec!["must not contain '..'".to_string()]
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_name_of_an_ephemeral_claim_has_at_most_253_bytes() {
        let spec = json!({"volumes": [{"name": "d", "ephemeral": {}}]});
        let volumes = Field::of(&spec, "volumes");

        assert_eq!(validate_ephemeral_claims(&volumes, &"p".repeat(251)), []);
        assert_eq!(validate_ephemeral_claims(&volumes, &"p".repeat(252)).len(), 1);
    }
}
