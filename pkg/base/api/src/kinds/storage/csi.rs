//! Validates references to CSI drivers and their volumes.

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field};

const DRIVER_NAME_BYTES_MAX: usize = 63;

/// kube-apiserver does not validate `nodeStageSecretRef`.
const SECRET_REFERENCES: [&str; 4] = [
    "controllerPublishSecretRef",
    "controllerExpandSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];

/// `ValidateCSIDriverName`
pub(super) fn validate_driver_name(name: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if name.text().len() > DRIVER_NAME_BYTES_MAX {
        errors.push(FieldError::too_long(name.path.clone(), DRIVER_NAME_BYTES_MAX));
    }

    errors.extend(name.check_required(|text| names::dns_subdomain(&text.to_lowercase())));
    errors
}

/// Validates the source `csi` of a PersistentVolume.
pub(super) fn validate_persistent_source(source: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_driver_name(&source.get("driver"));
    let handle = source.get("volumeHandle");
    if handle.is_empty() {
        errors.push(handle.required(""));
    }

    for name in SECRET_REFERENCES {
        let secret = source.get(name);
        if secret.is_set() {
            errors.extend(secret.get("name").check_required(names::dns_subdomain));
            errors.extend(secret.get("namespace").check_required(names::dns_label));
        }
    }

    errors
}

/// Validates the source `csi` of a pod's volume.
pub(crate) fn validate_inline_source(source: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_driver_name(&source.get("driver"));

    let secret = source.get("nodePublishSecretRef");
    let name = secret.get("name");
    if secret.is_set() && name.is_empty() {
        errors.push(name.required(""));
    }

    // kube-apiserver leaves out `nodePublishSecretRef` in this path.
    let name = secret.get_below(&source.path, "name");
    errors.extend(name.check_optional(names::dns_subdomain));
    errors
}
