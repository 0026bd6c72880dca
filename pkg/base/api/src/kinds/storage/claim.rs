//! PersistentVolumeClaim.

use serde_json::{Map, Value, json};

use super::{
    ATTRIBUTES_CLASS, VOLUME_MODE, short_access_modes, validate_access_modes, validate_mode_and_class,
    validate_size,
};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{ClassRule, Column, Kind};
use crate::rules::{Checks as _, Field, Fields, set_default};
use crate::types::{Total, Usage};

pub(crate) const KIND: Kind = Kind {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    short_names: &["pvc"],
    status: true,
    columns: &COLUMNS,
    default: |new, _| {
        if let Value::Object(claim) = new {
            default_fields(claim);
        }
    },
    validate,
    usage: Some(usage),
    class: Some(ClassRule {
        class: ("storage.k8s.io/v1", "StorageClass"),
        marked_by: super::class::DEFAULT_CLASS,
        field: "storageClassName",
        annotation: "volume.beta.kubernetes.io/storage-class",
    }),
    ..Kind::BASE
};

/// The ResourceQuota usage of a claim, including the resources of its storage class.
fn usage(claim: &Value) -> Usage {
    let spec = &claim["spec"];
    let storage = Total::of(spec["resources"]["requests"].text("storage"));
    let mut usage = Usage::new();
    usage.insert("persistentvolumeclaims".to_string(), Total::count(1));
    usage.insert("requests.storage".to_string(), storage);

    let class = spec.text("storageClassName");
    if !class.is_empty() {
        let prefix = format!("{class}.storageclass.storage.k8s.io");
        usage.insert(format!("{prefix}/persistentvolumeclaims"), Total::count(1));
        usage.insert(format!("{prefix}/requests.storage"), storage);
    }

    usage
}

const COLUMNS: [Column; 9] = [
    NAME,
    column(
        "Status",
        "phase represents the current phase of PersistentVolumeClaim.",
        |claim, _| json!(super::volume::phase(claim)),
    ),
    column(
        "Volume",
        "volumeName is the binding reference to the PersistentVolume backing this claim.",
        |claim, _| json!(claim["spec"].text("volumeName")),
    ),
    column(
        "Capacity",
        "capacity represents the actual resources of the underlying volume.",
        |claim, _| if_bound(claim, || claim["status"]["capacity"].text("storage").to_string()),
    ),
    column(
        "Access Modes",
        "accessModes contains the actual access modes the volume backing the PVC has.",
        |claim, _| if_bound(claim, || short_access_modes(claim["status"].list("accessModes"))),
    ),
    column("StorageClass", "StorageClass of the pvc", |claim, _| {
        json!(claim["spec"].text("storageClassName"))
    }),
    ATTRIBUTES_CLASS,
    AGE,
    VOLUME_MODE,
];

fn if_bound(claim: &Value, cell: impl Fn() -> String) -> Value {
    let is_bound = !claim["spec"].text("volumeName").is_empty();
    json!(if is_bound { cell() } else { String::new() })
}

/// The defaults of a claim, and of the template for claims in a StatefulSet.
pub(crate) fn default_fields(claim: &mut Map<String, Value>) {
    default_nested(claim, "spec", "volumeMode", "Filesystem");
    default_nested(claim, "status", "phase", "Pending");
}

fn default_nested(claim: &mut Map<String, Value>, part: &str, field: &str, value: &str) {
    let part = claim.entry(part).or_insert(Value::Null);
    if part.is_null() {
        *part = json!({});
    }
    if let Value::Object(part) = part {
        set_default(part, field, value);
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = validate_spec(&spec);
    if let Some(old) = old
        && immutable_fields(spec.value, old) != immutable_fields(&old["spec"], old)
    {
        errors.push(spec.forbidden(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        ));
    }

    errors
}

/// The immutable fields of a claim. The names of its class and volume can be set later.
fn immutable_fields(spec: &Value, old: &Value) -> Value {
    let mut spec = spec.clone();
    if let Value::Object(fields) = &mut spec {
        if old["status"].text("phase") == "Bound" {
            fields.remove("volumeAttributesClassName");
            if let Some(Value::Object(resources)) = fields.get_mut("resources") {
                resources.remove("requests");
            }
        }

        // An empty name requests a volume without a class, so it is immutable like any other name.
        if old["spec"]["storageClassName"].is_null() {
            fields.remove("storageClassName");
        }
        if old["spec"].text("volumeName").is_empty() {
            fields.remove("volumeName");
        }
        fields.retain(|_, value| !value.is_null());
    }

    spec
}

/// `ValidatePersistentVolumeClaimSpec`
pub(crate) fn validate_spec(spec: &Field<'_>) -> Vec<FieldError> {
    let modes = spec.get("accessModes");
    let mut errors = Vec::new();
    if modes.is_empty() {
        errors.push(modes.required("at least 1 access mode is required"));
    }

    errors.extend(spec.get("selector").check_label_selector());
    errors.extend(validate_access_modes(&modes));

    let resources = spec.get("resources");
    match &resources.value["requests"]["storage"] {
        Value::Null => errors.push(FieldError::required(resources.path.key("storage"), "")),
        size => errors.extend(validate_size(&resources, size)),
    }

    errors.extend(validate_mode_and_class(spec));
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(class: Option<&str>) -> Value {
        let requests = json!({"requests": {"storage": "1Gi"}});
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": requests, "storageClassName": class}})
    }

    #[test]
    fn only_a_missing_class_can_be_filled_in() {
        for (old, new, is_valid) in [
            (None, Some("fast"), true),
            (Some(""), Some(""), true),
            (Some(""), Some("fast"), false),
            (Some(""), None, false),
        ] {
            let errors = validate(&claim(new), Some(&claim(old)));
            assert_eq!(errors.is_empty(), is_valid, "{old:?} to {new:?}");
        }
    }
}
