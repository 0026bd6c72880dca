//! StorageClass.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text, set_default};

pub(super) const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    short_names: &["sc"],
    namespaced: false,
    columns: &COLUMNS,
    default: |new, _| {
        if let Value::Object(class) = new {
            set_default(class, "reclaimPolicy", "Delete");
            set_default(class, "volumeBindingMode", "Immediate");
        }
    },
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 6] = [
    Column {
        cell: |class, _| {
            let name = class["metadata"].text("name");
            let is_default = class["metadata"]["annotations"][DEFAULT_CLASS] == "true";
            json!(format!("{name}{}", if is_default { " (default)" } else { "" }))
        },
        ..NAME
    },
    column(
        "Provisioner",
        "provisioner indicates the type of the provisioner.",
        |class, _| json!(class.text("provisioner")),
    ),
    column(
        "ReclaimPolicy",
        "reclaimPolicy controls the reclaimPolicy for dynamically provisioned PersistentVolumes of this storage class.",
        |class, _| json!(class.text("reclaimPolicy")),
    ),
    column(
        "VolumeBindingMode",
        "volumeBindingMode indicates how PersistentVolumeClaims should be provisioned and bound.",
        |class, _| json!(class.text("volumeBindingMode")),
    ),
    column(
        "AllowVolumeExpansion",
        "allowVolumeExpansion shows whether the storage class allow volume expand.",
        |class, _| json!(class.flag("allowVolumeExpansion")),
    ),
    AGE,
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let provisioner = Field::of(new, "provisioner");
    let parameters = Field::of(new, "parameters");
    let mut errors = match provisioner.text() {
        "" => vec![provisioner.required("")],
        text => check_text(&provisioner.path, &text.to_lowercase(), names::qualified_name),
    };

    if parameters
        .value
        .as_object()
        .is_some_and(|all| all.contains_key(""))
    {
        let detail = "field can not be empty.";
        errors.push(FieldError::invalid(parameters.path.clone(), "", detail));
    }

    errors.extend(Field::of(new, "reclaimPolicy").check_optional_one_of(&["Delete", "Retain"]));
    let mode = Field::of(new, "volumeBindingMode");
    errors.extend(mode.check_optional_one_of(&["Immediate", "WaitForFirstConsumer"]));

    for topology in Field::of(new, "allowedTopologies").items() {
        for expression in topology.get("matchLabelExpressions").items() {
            let values = expression.get("values");
            if values.is_empty() {
                errors.push(values.required(""));
            }
        }
    }

    if let Some(old) = old {
        for name in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            errors.extend(Field::of(new, name).check_unchanged(&old[name]));
        }
    }

    errors
}
