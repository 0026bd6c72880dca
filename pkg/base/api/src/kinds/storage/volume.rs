//! PersistentVolume.

use serde_json::{Value, json};

use super::{
    ATTRIBUTES_CLASS, VOLUME_MODE, short_access_modes, validate_access_modes, validate_mode_and_class,
    validate_size,
};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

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
        "persistentVolumeReclaimPolicy defines what happens to a persistent volume when released from its claim.",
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

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
    set_default(spec, "volumeMode", "Filesystem");

    if let Some(Value::Object(path)) = spec.get_mut("hostPath") {
        set_default(path, "type", "");
    }
    set_default(ensure_object(new, "status"), "phase", "Pending");
}

/// The volume sources, such as `hostPath` and `nfs`.
fn sources<'a>(spec: &Field<'a>) -> Vec<Field<'a>> {
    spec.value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| !(value.is_null() || NON_SOURCE_FIELDS.contains(&name.as_str())))
        .map(|(name, _)| spec.get(name))
        .collect()
}

fn source_values<'a>(spec: &Field<'a>) -> Vec<&'a Value> {
    sources(spec).into_iter().map(|source| source.value).collect()
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let modes = spec.get("accessModes");
    let mut errors = Vec::new();
    if modes.is_empty() {
        errors.push(modes.required(""));
    }

    errors.extend(validate_access_modes(&modes));
    errors.extend(validate_capacity(&spec.get("capacity")));
    errors.extend(validate_sources(&spec));
    errors.extend(validate_mode_and_class(&spec));

    let policies = ["Delete", "Recycle", "Retain"];
    errors.extend(
        spec.get("persistentVolumeReclaimPolicy")
            .check_optional_one_of(&policies),
    );
    errors.extend(validate_affinity(&spec));

    let Some(old) = old.map(|old| Field::of(old, "spec")) else {
        return errors;
    };
    if source_values(&spec) != source_values(&old) {
        let path = spec.path.child("persistentvolumesource");
        errors.push(FieldError::forbidden(
            path,
            "spec.persistentvolumesource is immutable after creation",
        ));
    }

    if spec.value["volumeMode"] != old.value["volumeMode"] {
        let mode = Field::of(spec.value, "volumeMode");
        errors.push(mode.invalid("field is immutable"));
    }

    errors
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
    let sources = sources(spec);
    let Some((first, others)) = sources.split_first() else {
        return vec![spec.required("must specify a volume type")];
    };

    let mut errors: Vec<FieldError> = others
        .iter()
        .map(|source| source.forbidden("may not specify more than 1 volume type"))
        .collect();

    if ["hostPath", "local"]
        .iter()
        .any(|name| first.path == spec.path.child(name))
    {
        errors.extend(template::validate_host_path(first));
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
