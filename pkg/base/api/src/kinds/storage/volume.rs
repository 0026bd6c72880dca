//! PersistentVolume.

use serde_json::{Value, json};

use super::{
    ATTRIBUTES_CLASS, VOLUME_MODE, csi, is_equivalent, is_zero, short_access_modes, validate_access_modes,
    validate_mode_and_class, validate_size,
};
use crate::columns::{AGE, NAME, column};
use crate::field::{FieldError, FieldPath};
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::names;
use crate::read::volume::{ANNOTATION_PROVISIONED_BY, BUILT_IN_PROVISIONER};
use crate::rules::{Checks as _, Field, Fields, ensure_object, objects, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    short_names: &["pv"],
    namespaced: false,
    status: true,
    columns: &COLUMNS,
    default,
    validate,
    protection: Some("kubernetes.io/pv-protection"),
    ..Kind::BASE
};

const COLUMNS: [Column; 11] = [
    NAME,
    column(
        "Capacity",
        "capacity is the description of the persistent volume's resources and capacity.",
        |volume, _| json!(volume["spec"]["capacity"].text("storage")),
    ),
    column(
        "Access Modes",
        "accessModes contains all ways the volume can be mounted.",
        |volume, _| json!(short_access_modes(volume["spec"].list("accessModes"))),
    ),
    column(
        "Reclaim Policy",
        "persistentVolumeReclaimPolicy defines what happens to a persistent volume when released \
         from its claim.",
        |volume, _| json!(volume["spec"].text("persistentVolumeReclaimPolicy")),
    ),
    column(
        "Status",
        "phase indicates if a volume is available, bound to a claim, or released by a claim.",
        |volume, _| json!(phase(volume)),
    ),
    column(
        "Claim",
        "claimRef is part of a bi-directional binding between PersistentVolume and PersistentVolumeClaim.",
        |volume, _| {
            let claim = &volume["spec"]["claimRef"];
            if claim.is_object() {
                json!(format!("{}/{}", claim.text("namespace"), claim.text("name")))
            } else {
                json!("")
            }
        },
    ),
    column("StorageClass", "StorageClass of the pv", |volume, _| {
        json!(volume["spec"].text("storageClassName"))
    }),
    ATTRIBUTES_CLASS,
    column(
        "Reason",
        "reason is a brief CamelCase string that describes any failure.",
        |volume, _| json!(volume["status"].text("reason")),
    ),
    AGE,
    VOLUME_MODE,
];

/// The phase of a volume or claim.
pub(super) fn phase(object: &Value) -> &str {
    if object["metadata"].has("deletionTimestamp") {
        "Terminating"
    } else {
        object["status"].text("phase")
    }
}

/// The fields of a spec that are not volume sources.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// The order in which kube-apiserver looks for the common sources.
const SOURCE_ORDER: [&str; 6] = ["hostPath", "nfs", "iscsi", "fc", "local", "csi"];

/// Deprecated labels of nodes, each with its replacement. An affinity may be updated to the replacement.
const RENAMED_LABELS: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    (
        "beta.kubernetes.io/instance-type",
        "node.kubernetes.io/instance-type",
    ),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "topology.kubernetes.io/zone",
    ),
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
    set_default(spec, "volumeMode", "Filesystem");

    if let Some(Value::Object(path)) = spec.get_mut("hostPath") {
        set_default(path, "type", "");
    }
    set_default(ensure_object(new, "status"), "phase", "Pending");
}

/// The names of the volume sources in a spec, such as `hostPath` and `nfs`.
fn source_names(spec: &Value) -> Vec<&str> {
    let mut names: Vec<&str> = spec
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| !(value.is_null() || NON_SOURCE_FIELDS.contains(&name.as_str())))
        .map(|(name, _)| name.as_str())
        .collect();
    names.sort_by_key(|name| {
        SOURCE_ORDER
            .iter()
            .position(|known| known == name)
            .unwrap_or(SOURCE_ORDER.len())
    });
    names
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = validate_modes_and_source(&spec);
    errors.extend(validate_capacity(&spec.get("capacity")));
    errors.extend(validate_mode_and_class(&spec));
    errors.extend(validate_attributes_class(&spec));
    errors.extend(validate_reclaim_policy(&spec));
    errors.extend(validate_affinity(&spec));

    if let Some(old) = old {
        errors.extend(validate_change(&spec, &comparable_spec(new, old)));
    }
    errors
}

/// Returns the old spec with the one change that Kubernetes would refuse: a volume of the built-in provisioner
/// may stop the kubelet from replacing its missing directory with an empty one.
fn comparable_spec(new: &Value, old: &Value) -> Value {
    let mut spec = old["spec"].clone();
    if old["metadata"]["annotations"][ANNOTATION_PROVISIONED_BY] == BUILT_IN_PROVISIONER
        && spec["hostPath"]["type"] == "DirectoryOrCreate"
        && new["spec"]["hostPath"]["type"] == "Directory"
    {
        spec["hostPath"]["type"] = json!("Directory");
    }
    spec
}

/// Validates the `inlineVolumeSpec` of a VolumeAttachment, which describes a volume without a
/// PersistentVolume.
pub(super) fn validate_inline_spec(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_modes_and_source(spec);

    let source = spec.get("csi");
    if !source.is_set() {
        errors.push(source.required("has to be specified in the context of inline volumes"));
    }

    for (name, is_specified) in [
        ("claimRef", spec.value.has("claimRef")),
        ("capacity", !is_zero(&spec.value["capacity"])),
        ("nodeAffinity", spec.value.has("nodeAffinity")),
        ("storageClassName", !is_zero(&spec.value["storageClassName"])),
    ] {
        if is_specified {
            let detail = "may not be specified in the context of inline volumes";
            errors.push(spec.get(name).forbidden(detail));
        }
    }

    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !policy.is_empty() && policy.text() != "Retain" {
        errors.push(policy.forbidden("may only be Retain in the context of inline volumes"));
    }

    let mode = spec.get("volumeMode");
    if mode.is_set() && mode.text() != "Filesystem" {
        let detail = "may not specify volumeMode other than Filesystem in the context of inline volumes";
        errors.push(mode.forbidden(detail));
    }

    errors
}

fn validate_modes_and_source(spec: &Field<'_>) -> Vec<FieldError> {
    let modes = spec.get("accessModes");
    let mut errors = Vec::new();
    if modes.is_empty() {
        errors.push(modes.required(""));
    }

    errors.extend(validate_access_modes(&modes));
    errors.extend(validate_sources(spec));
    errors
}

fn validate_attributes_class(spec: &Field<'_>) -> Vec<FieldError> {
    let class = spec.get("volumeAttributesClassName");
    if !class.is_set() {
        return Vec::new();
    }

    let mut errors = class.check_optional(names::dns_subdomain);
    if class.is_empty() {
        errors.push(class.required("an empty string is disallowed"));
    }

    let source = spec.get("csi");
    if !source.is_set() {
        errors.push(source.required("has to be specified when using volumeAttributesClassName"));
    }

    errors
}

fn validate_reclaim_policy(spec: &Field<'_>) -> Option<FieldError> {
    let policy = spec.get("persistentVolumeReclaimPolicy");
    let path = spec.value["hostPath"].text("path");
    let is_root = path.starts_with('/') && path.split('/').all(|part| matches!(part, "" | "."));
    if is_root && policy.text() == "Recycle" {
        return Some(policy.forbidden("may not be 'recycle' for a hostPath mount of '/'"));
    }

    policy.check_optional_one_of(&["Delete", "Recycle", "Retain"])
}

/// Follows kube-apiserver's `ValidatePersistentVolumeUpdate`.
fn validate_change(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if !has_same_source(spec.value, old) {
        errors.push(FieldError::forbidden(
            spec.path.child("persistentvolumesource"),
            "spec.persistentvolumesource is immutable after creation",
        ));
    }

    // kube-apiserver leaves out `spec` in the paths of the next two fields.
    errors.extend(Field::of(spec.value, "volumeMode").check_unchanged(&old["volumeMode"]));

    let affinity = &spec.value["nodeAffinity"];
    if old.has("nodeAffinity") && !has_same_affinity(affinity, &old["nodeAffinity"]) {
        errors.push(FieldError::invalid(
            FieldPath::new("nodeAffinity"),
            affinity.clone(),
            "field is immutable, except for updating from beta label to GA",
        ));
    }

    let class = spec.get("volumeAttributesClassName");
    if old.has("volumeAttributesClassName") && !class.is_set() {
        errors.push(class.forbidden("update from non-nil value to nil is forbidden"));
    }

    errors
}

/// A CSI volume may get the Secret for its expansion later.
fn has_same_source(new: &Value, old: &Value) -> bool {
    const EXPANSION_SECRET: &str = "controllerExpandSecretRef";
    let mut new = new.clone();
    if !old["csi"].has(EXPANSION_SECRET)
        && let Some(Value::Object(source)) = new.get_mut("csi")
    {
        source.remove(EXPANSION_SECRET);
    }

    let names = source_names(old);
    names == source_names(&new) && names.iter().all(|name| is_equivalent(&new[name], &old[name]))
}

/// Whether an affinity is unchanged, except for [`RENAMED_LABELS`].
fn has_same_affinity(new: &Value, old: &Value) -> bool {
    let mut new = new.clone();
    let terms = objects(new.pointer_mut("/required/nodeSelectorTerms"));
    for (term, old_term) in terms.zip(old["required"].list("nodeSelectorTerms")) {
        let expressions = objects(term.get_mut("matchExpressions"));
        for (expression, old_expression) in expressions.zip(old_term.list("matchExpressions")) {
            let old_key = old_expression.text("key");
            let key = expression.get("key").and_then(Value::as_str).unwrap_or_default();

            let is_renamed = RENAMED_LABELS
                .iter()
                .any(|(before, after)| *before == old_key && *after == key);
            if is_renamed {
                expression.insert("key".to_string(), old_key.into());
            }
        }
    }

    is_equivalent(&new, old)
}

fn validate_capacity(capacity: &Field<'_>) -> Vec<FieldError> {
    let amounts = capacity.value.as_object();
    let has_only_storage =
        amounts.is_some_and(|amounts| amounts.len() == 1 && amounts.contains_key("storage"));
    let mut errors = Vec::new();
    if amounts.is_none_or(serde_json::Map::is_empty) {
        errors.push(capacity.required(""));
    }

    if has_only_storage {
        errors.extend(validate_size(capacity, &capacity.value["storage"]));
    } else {
        let value = capacity.value.clone();
        errors.push(FieldError::not_supported(
            capacity.path.clone(),
            value,
            &["storage"],
        ));
    }

    errors
}

fn validate_sources(spec: &Field<'_>) -> Vec<FieldError> {
    let names = source_names(spec.value);
    let Some((&first, others)) = names.split_first() else {
        return vec![spec.required("must specify a volume type")];
    };

    let mut errors: Vec<FieldError> = others
        .iter()
        .map(|name| {
            spec.get(name)
                .forbidden("may not specify more than 1 volume type")
        })
        .collect();

    let source = spec.get(first);
    match first {
        "hostPath" | "local" => errors.extend(template::validate_host_path(&source)),
        "csi" => errors.extend(csi::validate_persistent_source(&source)),
        _ => {}
    }

    errors
}

/// Validates the node affinity, which a local volume requires.
fn validate_affinity(spec: &Field<'_>) -> Vec<FieldError> {
    let affinity = spec.get("nodeAffinity");
    let required = affinity.get("required");
    if affinity.is_set() && !required.is_set() {
        return vec![required.required("must specify required node constraints")];
    }
    if spec.value.has("local") && !affinity.is_set() {
        return vec![affinity.required("Local volume requires node affinity")];
    }

    template::validate_node_selector(&required)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_go_client_does_not_change_a_source_by_omitting_zero_values() {
        let stored =
            json!({"csi": {"driver": "d", "volumeHandle": "h", "readOnly": false, "volumeAttributes": {}}});
        let mut written = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        assert!(has_same_source(&written, &stored));
        assert!(has_same_source(&stored, &written));

        written["csi"]["readOnly"] = json!(true);
        assert!(!has_same_source(&written, &stored));
    }

    #[test]
    fn an_attribute_with_an_empty_value_is_part_of_the_source() {
        let stored = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        let mut written = stored.clone();
        written["csi"]["volumeAttributes"] = json!({"a": ""});

        assert!(!has_same_source(&written, &stored));
    }

    #[test]
    fn a_source_cannot_change_its_type() {
        let local = json!({"local": {"path": "/a"}});
        assert!(!has_same_source(&local, &json!({"hostPath": {"path": "/a"}})));
    }
}
