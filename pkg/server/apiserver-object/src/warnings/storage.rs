//! Warnings about claims, volumes, their classes and their capacity (kubernetes, pkg/api/persistentvolume,
//! pkg/api/persistentvolumeclaim, pkg/api/storage).

use serde_json::Value;
use svcnet_api::meta::annotation;
use svcnet_api::types::Total;
use svcnet_api::{FieldPath, Fields as _};

use super::fields::{REMOVED_IN_1_16, REMOVED_IN_1_22, REMOVED_IN_1_25, REMOVED_IN_1_26, REMOVED_IN_1_31};
use super::node_labels::deprecation;

/// Annotations that fields have replaced, each with its warning.
const CLASS_ANNOTATION: (&str, &str) = (
    "volume.beta.kubernetes.io/storage-class",
    "deprecated since v1.8; use \"storageClassName\" attribute instead",
);
const MOUNT_OPTIONS_ANNOTATION: (&str, &str) = (
    "volume.beta.kubernetes.io/mount-options",
    "deprecated since v1.31; use \"mountOptions\" attribute instead",
);

const REMOVED_SOURCES: [RemovedSource; 6] = [
    RemovedSource::new("cephfs", REMOVED_IN_1_31),
    RemovedSource::new("photonPersistentDisk", REMOVED_IN_1_16),
    RemovedSource::new("scaleIO", REMOVED_IN_1_22),
    RemovedSource {
        field: "storageos",
        reported_as: "storageOS",
        warning: REMOVED_IN_1_25,
    },
    RemovedSource::new("glusterfs", REMOVED_IN_1_26),
    RemovedSource::new("rbd", REMOVED_IN_1_31),
];

/// A volume source whose plugin Kubernetes has removed.
struct RemovedSource {
    field: &'static str,
    /// The spelling of the field in Kubernetes' warning.
    reported_as: &'static str,
    warning: &'static str,
}

impl RemovedSource {
    const fn new(field: &'static str, warning: &'static str) -> Self {
        Self {
            field,
            reported_as: field,
            warning,
        }
    }
}

pub(super) fn of_claim(claim: &Value, _is_new: bool) -> Vec<String> {
    let mut warnings = annotations(claim, &[CLASS_ANNOTATION]);
    warnings.extend(of_claim_spec(&claim["spec"], &FieldPath::new("spec")));
    warnings
}

/// The warnings about the `spec` of a claim, or of the template of a generic ephemeral volume.
pub(super) fn of_claim_spec(spec: &Value, path: &FieldPath) -> Vec<String> {
    let mut warnings = Vec::new();
    for part in ["requests", "limits"] {
        let size = spec["resources"][part].text("storage");
        if !Total::of(size).millis().is_multiple_of(1000) {
            let path = path.child("resources").child(part).key("storage");
            warnings.push(format!(
                "{path}: fractional byte value {size:?} is invalid, must be an integer"
            ));
        }
    }

    warnings
}

pub(super) fn of_volume(volume: &Value, _is_new: bool) -> Vec<String> {
    let spec = &volume["spec"];
    let mut warnings = annotations(volume, &[CLASS_ANNOTATION, MOUNT_OPTIONS_ANNOTATION]);
    if spec.text("persistentVolumeReclaimPolicy") == "Recycle" {
        let warning = "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. \
                       Instead, the recommended approach is to use dynamic provisioning.";
        warnings.push(warning.to_string());
    }

    let terms = spec["nodeAffinity"]["required"].list("nodeSelectorTerms");
    for (index, term) in terms.iter().enumerate() {
        let path = format!("spec.nodeAffinity.required.nodeSelectorTerms[{index}]");
        warnings.extend(match_expressions(term, &path));
    }

    for source in REMOVED_SOURCES {
        if spec.has(source.field) {
            warnings.push(format!("spec.{}: {}", source.reported_as, source.warning));
        }
    }

    warnings
}

pub(super) fn of_class(class: &Value, _is_new: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    for (term_index, term) in class.list("allowedTopologies").iter().enumerate() {
        for (index, expression) in term.list("matchLabelExpressions").iter().enumerate() {
            if let Some(warning) = deprecation(expression.text("key")) {
                warnings.push(format!(
                    "allowedTopologies[{term_index}].matchLabelExpressions[{index}].key: {warning}"
                ));
            }
        }
    }
    warnings
}

pub(super) fn of_capacity(capacity: &Value, _is_new: bool) -> Vec<String> {
    let topology = &capacity["nodeTopology"];
    let mut warnings = match_expressions(topology, "nodeTopology");
    for (label, _) in topology.entries("matchLabels") {
        if let Some(warning) = deprecation(label) {
            warnings.push(format!("nodeTopology.matchLabels.{label}: {warning}"));
        }
    }
    warnings
}

fn annotations(object: &Value, deprecated: &[(&str, &str)]) -> Vec<String> {
    deprecated
        .iter()
        .filter(|(key, _)| annotation(object, key).is_some())
        .map(|(key, warning)| format!("metadata.annotations[{key}]: {warning}"))
        .collect()
}

fn match_expressions(selector: &Value, path: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    for (index, expression) in selector.list("matchExpressions").iter().enumerate() {
        let label = expression.text("key");
        if let Some(warning) = deprecation(label) {
            warnings.push(format!(
                "{path}.matchExpressions[{index}].key: {label} is {warning}"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OLD_LABEL: &str = "beta.kubernetes.io/os";
    const ADVICE: &str = "deprecated since v1.14; use \"kubernetes.io/os\" instead";

    #[test]
    fn claims_get_the_warnings_of_kubernetes() {
        let claim = json!({
            "metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "a"}},
            "spec": {"resources": {"requests": {"storage": "200m"}, "limits": {"storage": "1Gi"}}},
        });

        assert_eq!(
            of_claim(&claim, true),
            [
                "metadata.annotations[volume.beta.kubernetes.io/storage-class]: deprecated since v1.8; use \
                 \"storageClassName\" attribute instead",
                "spec.resources.requests[storage]: fractional byte value \"200m\" is invalid, must be an \
                 integer",
            ]
        );
        assert!(of_claim(&json!({}), true).is_empty());
    }

    #[test]
    fn a_removed_source_is_spelled_as_in_the_warning_of_kubernetes() {
        let volume = json!({"spec": {"storageos": {"volumeName": "a"}}});

        assert_eq!(
            of_volume(&volume, true),
            [format!("spec.storageOS: {REMOVED_IN_1_25}")]
        );
    }

    #[test]
    fn topologies_should_not_use_deprecated_labels() {
        let expressions = json!([{"key": "kubernetes.io/os"}, {"key": OLD_LABEL}]);

        let capacity = json!({"nodeTopology": {"matchLabels": {OLD_LABEL: "linux"}}});
        assert_eq!(
            of_capacity(&capacity, true),
            [format!("nodeTopology.matchLabels.{OLD_LABEL}: {ADVICE}")]
        );

        let class = json!({"allowedTopologies": [{"matchLabelExpressions": expressions}]});
        assert_eq!(
            of_class(&class, true),
            [format!(
                "allowedTopologies[0].matchLabelExpressions[1].key: {ADVICE}"
            )]
        );

        let required = json!({"nodeSelectorTerms": [{"matchExpressions": expressions}]});
        let volume = json!({"spec": {"nodeAffinity": {"required": required}, "rbd": {}}});
        assert_eq!(
            of_volume(&volume, true),
            [
                format!(
                    "spec.nodeAffinity.required.nodeSelectorTerms[0].matchExpressions[1].key: {OLD_LABEL} is \
                     {ADVICE}"
                ),
                format!("spec.rbd: {REMOVED_IN_1_31}"),
            ]
        );
    }
}
