//! Volumes, and their mounts in containers.

use std::collections::HashSet;

use svcnet_sort::CompactSort as _;

use crate::field::FieldError;
use crate::names;
use crate::rules::{Field, Fields};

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
/// 0777
const MODE_MAX: i64 = 511;
/// The minimum token lifetime, in seconds.
const TOKEN_LIFETIME_MIN: i64 = 600;

pub(super) fn validate(volumes: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut known = HashSet::new();
    for volume in volumes.items() {
        errors.extend(validate_source(&volume));
        let name = volume.get("name");
        errors.extend(name.check_required(names::dns_label));
        if !name.is_empty() && !known.insert(name.text()) {
            errors.push(name.duplicate());
        }
    }
    errors
}

/// Only a pod needs them. A template may leave them to a mutating webhook.
pub(super) fn validate_image_references(volumes: &Field<'_>) -> Vec<FieldError> {
    let images = volumes
        .items()
        .map(|volume| volume.get("image"))
        .filter(Field::is_set);
    images.flat_map(|image| required(&image, "reference")).collect()
}

pub(super) fn names<'a>(spec: &Field<'a>) -> HashSet<&'a str> {
    let volumes = spec.value.list("volumes").iter();
    volumes.map(|volume| volume.text("name")).collect()
}

fn validate_source(volume: &Field<'_>) -> Vec<FieldError> {
    let sources = volume.value.as_object().into_iter().flatten();
    let mut sources: Vec<&str> = sources
        .filter(|(name, source)| *name != "name" && !source.is_null())
        .map(|(name, _)| name.as_str())
        .collect();
    sources.compact_sort_by_key(|name| {
        SOURCES
            .iter()
            .position(|known| known == name)
            .unwrap_or(SOURCES.len())
    });
    let mut errors = match &sources[..] {
        [] => return vec![volume.required("must specify a volume type")],
        [name, rest @ ..] => {
            let more = rest.iter().map(|name| volume.get(name));
            let more = more.map(|source| source.forbidden("may not specify more than 1 volume type"));
            let errors: Vec<FieldError> = more.collect();
            (*name, errors)
        }
    };
    let source = volume.get(errors.0);
    errors.1.extend(match errors.0 {
        "emptyDir" => {
            let size = source.get("sizeLimit");
            let is_negative = size.text().starts_with('-');
            let detail = "SizeLimit field must be a valid resource quantity";
            is_negative.then(|| size.forbidden(detail)).into_iter().collect()
        }
        "hostPath" => validate_host_path(&source),
        "image" => Vec::from_iter(source.get("pullPolicy").check_supported(&PULL_POLICIES)),
        "secret" => [required(&source, "secretName"), validate_files(&source)].concat(),
        "configMap" => [required(&source, "name"), validate_files(&source)].concat(),
        "persistentVolumeClaim" => required(&source, "claimName"),
        "downwardAPI" => validate_files(&source),
        "projected" => source
            .get("sources")
            .items()
            .flat_map(|source| validate_projected(&source))
            .chain(validate_files(&source))
            .collect(),
        _ => Vec::new(),
    });
    errors.1
}

fn required(source: &Field<'_>, name: &str) -> Vec<FieldError> {
    let name = source.get(name);
    name.is_empty().then(|| name.required("")).into_iter().collect()
}

pub(crate) fn validate_host_path(source: &Field<'_>) -> Vec<FieldError> {
    let path = source.get("path");
    let mut errors = match path.text() {
        "" => vec![path.required("")],
        _ => path.check(no_steps_back),
    };
    errors.extend(source.get("type").check_supported(&HOST_PATH_TYPES));
    errors
}

/// The modes, keys and paths of files.
fn validate_files(source: &Field<'_>) -> Vec<FieldError> {
    let mode = |mode: Field<'_>| {
        let detail = "must be a number between 0 and 0777 (octal), both inclusive";
        (mode.is_set() && !(0..=MODE_MAX).contains(&mode.number())).then(|| mode.invalid(detail))
    };
    let mut errors: Vec<FieldError> = mode(source.get("defaultMode")).into_iter().collect();
    for item in source.get("items").items() {
        let path = item.get("path");
        if path.is_empty() {
            errors.push(path.required(""));
        }
        errors.extend(path.check_optional(inner_path));
        errors.extend(mode(item.get("mode")));
    }
    errors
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
        errors.extend(required(&token, "path"));
    }
    errors
}

/// `ValidateVolumeMounts`, `ValidateVolumeDevices`
pub(super) fn validate_mounts(container: &Field<'_>, volumes: &HashSet<&str>) -> Vec<FieldError> {
    let (mounts, devices) = (container.get("volumeMounts"), container.get("volumeDevices"));
    let mut errors = Vec::new();
    for (list, path) in [(&mounts, "mountPath"), (&devices, "devicePath")] {
        let mut known = HashSet::new();
        for mount in list.items() {
            let (name, path) = (mount.get("name"), mount.get(path));
            if name.is_empty() {
                errors.push(name.required(""));
            }
            if !volumes.contains(name.text()) {
                errors.push(FieldError::not_found(name.path.clone(), name.text()));
            }
            if path.is_empty() {
                errors.push(path.required(""));
            }
            if !known.insert(path.text()) {
                errors.push(path.invalid("must be unique"));
            }
        }
    }
    for mount in mounts.items() {
        // kube-apiserver leaves out the index in the paths of these fields.
        let inner = |name: &str| Field {
            path: mounts.path.child(name),
            value: &mount.value[name],
        };
        let expression = mount.get("subPathExpr");
        if !mount.get("subPath").is_empty() && !expression.is_empty() {
            errors.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
        } else {
            errors.extend(
                ["subPath", "subPathExpr"]
                    .iter()
                    .flat_map(|name| inner(name).check_optional(inner_path)),
            );
        }
        errors.extend(inner("mountPropagation").check_supported(&[
            "Bidirectional",
            "HostToContainer",
            "None",
        ]));
    }
    errors
}

/// A path within a volume (`validateLocalDescendingPath`).
fn inner_path(path: &str) -> Vec<String> {
    let mut problems = no_steps_back(path);
    if path.starts_with('/') {
        problems.insert(0, "must be a relative path".to_string());
    }
    problems
}

pub(super) fn no_steps_back(path: &str) -> Vec<String> {
    let goes_back = path.split('/').any(|part| part == "..");
    goes_back
        .then(|| "must not contain '..'".to_string())
        .into_iter()
        .collect()
}
