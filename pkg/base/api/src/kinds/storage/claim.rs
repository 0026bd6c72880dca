//! PersistentVolumeClaim.

use serde_json::{Map, Value, json};

use super::{
    ATTRIBUTES_CLASS, VOLUME_MODE, data_source, is_negative, is_zero, short_access_modes,
    validate_access_modes, validate_mode_and_class, validate_size, without_zeros,
};
use crate::columns::{AGE, NAME, column};
use crate::field::{FieldError, FieldPath};
use crate::kind::{ClassRule, Column, Kind};
use crate::meta::annotation;
use crate::rules::{Checks as _, Field, Fields, check_text, set_default};
use crate::types::{Total, Usage, nano_quantity};
use crate::{metadata, names};

/// The older alternative to `spec.storageClassName`, which takes precedence over it.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The values of `status.allocatedResourceStatuses`.
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

const NANO_PER_BYTE: i128 = 1_000_000_000;

pub(crate) const KIND: Kind = Kind {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    short_names: &["pvc"],
    status: true,
    columns: &COLUMNS,
    default,
    validate,
    usage: Some(usage),
    class: Some(ClassRule {
        class: ("storage.k8s.io/v1", "StorageClass"),
        marked_by: super::class::DEFAULT_CLASS,
        field: "storageClassName",
        annotation: CLASS_ANNOTATION,
    }),
    protection: Some("kubernetes.io/pvc-protection"),
    ..Kind::BASE
};

/// The ResourceQuota usage of a claim, including the resources of its storage class. After a request was
/// lowered, the claim still counts with the size that its expansion has allocated.
fn usage(claim: &Value) -> Usage {
    let spec = &claim["spec"];
    let requested = whole_bytes(spec["resources"]["requests"].text("storage"));
    let allocated = whole_bytes(claim["status"]["allocatedResources"].text("storage"));
    let storage = requested.max(allocated);

    let mut usage = Usage::new();
    usage.insert("persistentvolumeclaims".to_string(), Total::count(1));
    usage.insert("requests.storage".to_string(), storage);

    let class = annotation(claim, CLASS_ANNOTATION).unwrap_or_else(|| spec.text("storageClassName"));
    if !class.is_empty() {
        let prefix = format!("{class}.storageclass.storage.k8s.io");
        usage.insert(format!("{prefix}/persistentvolumeclaims"), Total::count(1));
        usage.insert(format!("{prefix}/requests.storage"), storage);
    }

    usage
}

/// A size, rounded up.
fn whole_bytes(quantity: &str) -> Total {
    let nano = nano_quantity(quantity).unwrap_or_default();
    if nano % NANO_PER_BYTE == 0 {
        return Total::of(quantity);
    }
    Total::of(&(nano / NANO_PER_BYTE + 1).to_string())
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
    if is_bound { json!(cell()) } else { json!("") }
}

fn default(new: &mut Value, old: Option<&Value>) {
    let Value::Object(claim) = new else {
        return;
    };

    default_fields(claim);

    let old = old.unwrap_or(&Value::Null);
    data_source::default(&mut new["spec"], &old["spec"]);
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
    // An earlier release may have stored an invalid data source in one field. An update copies it to the
    // other field, so the errors of both must count as preexisting.
    let mut spec = new["spec"].clone();
    data_source::mirror(&mut spec);

    let mut errors = validate_spec(&Field::new(FieldPath::new("spec"), &spec));
    errors.extend(validate_status(&Field::of(new, "status")));
    if let Some(old) = old {
        errors.extend(validate_change(new, old));
    }
    errors
}

/// `ValidatePersistentVolumeClaimUpdate`
fn validate_change(new: &Value, old: &Value) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();
    errors.extend(validate_class_annotation(new, old));

    let sets_class = may_set_class(new, old);
    if immutable_fields(spec.value, old, sets_class) != immutable_fields(&old["spec"], old, sets_class) {
        errors.push(spec.forbidden(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
             bound claims",
        ));
    }

    // A request may be lowered to recover from a failed expansion, but a volume never shrinks.
    let request = spec.get("resources").get("requests").get("storage");
    let size = Total::of(request.text());
    let old_size = Total::of(old["spec"]["resources"]["requests"].text("storage"));
    let capacity = Total::of(old["status"]["capacity"].text("storage"));
    if old_size.exceeds(size) && !size.exceeds(capacity) {
        errors.push(request.forbidden("field can not be less than status.capacity"));
    }

    // kube-apiserver leaves out `spec` in this path.
    errors.extend(Field::of(spec.value, "volumeMode").check_unchanged(&old["spec"]["volumeMode"]));

    let class = spec.get("volumeAttributesClassName");
    let is_removed = class.is_empty() && *class.value != old["spec"]["volumeAttributesClassName"];
    if is_removed && old["status"].has("currentVolumeAttributesClassName") {
        let value = if class.is_set() { "empty string" } else { "nil" };
        errors.push(class.forbidden(&format!(
            "update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil"
        )));
    }

    errors
}

/// Whether an update may fill in `storageClassName`. An empty name requests a volume without a class, so it
/// is immutable like any other name.
fn may_set_class(new: &Value, old: &Value) -> bool {
    !old["spec"].has("storageClassName")
        && annotation(old, CLASS_ANNOTATION).is_none_or(|class| new["spec"]["storageClassName"] == class)
}

/// The annotation is immutable, but can be replaced by `storageClassName`.
fn validate_class_annotation(new: &Value, old: &Value) -> Option<FieldError> {
    let class = annotation(new, CLASS_ANNOTATION);
    let is_replaced = class.is_none() && may_set_class(new, old);
    let class = class.unwrap_or_default();
    if is_replaced || class == annotation(old, CLASS_ANNOTATION).unwrap_or_default() {
        return None;
    }

    let path = FieldPath::new("metadata")
        .child("annotations")
        .child(CLASS_ANNOTATION);
    Some(FieldError::invalid(path, class, "field is immutable"))
}

/// The part of `spec` that an update of the claim `old` must not change.
fn immutable_fields(spec: &Value, old: &Value, sets_class: bool) -> Value {
    let mut spec = spec.clone();
    // Earlier releases stored only the field that the client had set.
    data_source::mirror(&mut spec);

    let is_bound = old["status"].text("phase") == "Bound";
    if is_bound && let Some(Value::Object(requests)) = spec.pointer_mut("/resources/requests") {
        requests.remove("storage");
    }

    if let Value::Object(fields) = &mut spec {
        if is_bound {
            fields.remove("volumeAttributesClassName");
        }
        if sets_class {
            fields.remove("storageClassName");
        }
        if old["spec"].text("volumeName").is_empty() {
            fields.remove("volumeName");
        }
        fields.retain(|_, value| !value.is_null());

        // A Go client that writes a claim back omits the empty maps and lists in these fields.
        for name in ["resources", "selector"] {
            if let Some(value) = fields.get_mut(name) {
                *value = without_zeros(value);
            }
        }
    }

    spec
}

/// `ValidatePersistentVolumeClaimStatusUpdate`
fn validate_status(status: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (name, amount) in status.value.entries("capacity") {
        errors.extend(validate_amount(&status.path.child("capacity"), name, amount));
    }

    let path = status.path.child("allocatedResourceStatuses");
    for (name, resize_status) in status.value.entries("allocatedResourceStatuses") {
        errors.extend(validate_resource_name(&path, name));
        if !RESIZE_STATUSES.contains(&resize_status) {
            // kube-apiserver reports the key here.
            errors.push(FieldError::not_supported(
                path.clone(),
                name.as_str(),
                &RESIZE_STATUSES,
            ));
        }
    }

    let path = status.path.child("allocatedResources");
    for (name, amount) in status.value.entries("allocatedResources") {
        let name_errors = validate_resource_name(&path, name);
        if name_errors.is_empty() {
            errors.extend(validate_amount(&path, name, amount));
        }
        errors.extend(name_errors);
    }

    errors
}

/// Of Kubernetes' own resources, a claim has only `storage`.
fn validate_resource_name(path: &FieldPath, name: &str) -> Vec<FieldError> {
    let errors = check_text(path, name, names::qualified_name);
    let is_native = !name.contains('/') || name.contains("kubernetes.io/");
    if errors.is_empty() && is_native && name != "storage" {
        return vec![FieldError::not_supported(path.clone(), name, &["storage"])];
    }
    errors
}

fn validate_amount(path: &FieldPath, name: &str, amount: &str) -> Option<FieldError> {
    if !is_negative(amount) {
        return None;
    }

    let bytes = nano_quantity(amount).unwrap_or_default() / NANO_PER_BYTE;
    let detail = "must be a valid resource quantity";
    Some(FieldError::invalid_struct(
        path.key(name),
        bytes.to_string(),
        detail,
    ))
}

/// Validates the template for the claim of a generic ephemeral volume
/// (`ValidatePersistentVolumeClaimTemplate`).
pub(crate) fn validate_template(template: &Field<'_>) -> Vec<FieldError> {
    if !template.is_set() {
        return vec![template.required("")];
    }

    let meta = template.get("metadata");
    let mut errors = metadata::validate_annotations(&meta.get("annotations"));
    errors.extend(meta.get("labels").check_labels());
    for (name, value) in meta.value.as_object().into_iter().flatten() {
        if !matches!(name.as_str(), "annotations" | "labels") && !is_zero(value) {
            errors.push(meta.get(name).forbidden("cannot be set"));
        }
    }

    errors.extend(validate_spec(&template.get("spec")));
    errors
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
    errors.extend(data_source::validate(spec));
    errors.extend(
        spec.get("volumeAttributesClassName")
            .check_optional(names::dns_subdomain),
    );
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

    #[test]
    fn a_claim_of_an_earlier_release_gets_its_second_data_source_field() {
        for field in ["dataSource", "dataSourceRef"] {
            let mut old = claim(None);
            default(&mut old, None);
            old["spec"][field] = json!({"kind": "PersistentVolumeClaim", "name": "b"});
            let mut new = old.clone();
            default(&mut new, Some(&old));

            assert_eq!(new["spec"]["dataSource"], new["spec"]["dataSourceRef"]);
            assert_eq!(validate(&new, Some(&old)), []);
        }
    }

    #[test]
    fn a_claim_of_an_earlier_release_with_an_invalid_data_source_can_be_updated() {
        let mut old = claim(None);
        default(&mut old, None);
        old["metadata"] = json!({"name": "a", "namespace": "default"});
        old["spec"]["dataSource"] = json!({"kind": "VolumeSnapshot", "name": "b"});
        assert_ne!(KIND.validate(&old, None), []);

        let mut new = old.clone();
        default(&mut new, Some(&old));
        assert_eq!(KIND.validate(&new, Some(&old)), []);
    }

    #[test]
    fn a_go_client_does_not_change_a_claim_by_omitting_empty_maps() {
        let mut stored = claim(None);
        stored["spec"]["selector"] = json!({"matchLabels": {}});
        stored["spec"]["resources"]["limits"] = json!({});

        let mut written = claim(None);
        written["spec"]["selector"] = json!({});
        assert_eq!(validate(&written, Some(&stored)), []);

        written["spec"]["selector"] = json!({"matchLabels": {"disk": ""}});
        assert_eq!(validate(&written, Some(&stored)).len(), 1);
    }

    #[test]
    fn the_exclusive_access_mode_may_be_repeated() {
        let mut new = claim(None);
        new["spec"]["accessModes"] = json!(["ReadWriteOncePod", "ReadWriteOncePod"]);

        assert_eq!(validate(&new, None), []);
    }

    #[test]
    fn quotas_count_the_larger_of_the_requested_and_the_allocated_size() {
        for (requested, allocated, expected) in
            [("1Gi", "2Gi", "2Gi"), ("3Gi", "2Gi", "3Gi"), ("1500m", "0", "2")]
        {
            let claim = json!({
                "metadata": {"annotations": {CLASS_ANNOTATION: "fast"}},
                "spec": {"resources": {"requests": {"storage": requested}}},
                "status": {"allocatedResources": {"storage": allocated}},
            });

            let usage = usage(&claim);
            for name in [
                "requests.storage",
                "fast.storageclass.storage.k8s.io/requests.storage",
            ] {
                assert_eq!(usage[name].to_string(), expected, "{name}");
            }
        }
    }
}
