//! StorageClass.

use serde_json::{Value, json};

use super::size_bytes;
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text, set_default};

pub(super) const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

const PARAMETERS_MAX: usize = 512;
const PARAMETERS_BYTES_MAX: usize = 256 << 10;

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
            let suffix = if is_default { " (default)" } else { "" };
            json!(format!("{name}{suffix}"))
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
        "reclaimPolicy controls the reclaimPolicy for dynamically provisioned PersistentVolumes of this \
         storage class.",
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
    let mut errors = validate_provisioner(&Field::of(new, "provisioner"));
    errors.extend(validate_parameters(&Field::of(new, "parameters")));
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

pub(super) fn validate_provisioner(provisioner: &Field<'_>) -> Vec<FieldError> {
    match provisioner.text() {
        "" => vec![provisioner.required("")],
        text => check_text(&provisioner.path, &text.to_lowercase(), names::qualified_name),
    }
}

pub(super) fn validate_parameters(parameters: &Field<'_>) -> Vec<FieldError> {
    let Some(entries) = parameters.value.as_object() else {
        return Vec::new();
    };
    if entries.len() > PARAMETERS_MAX {
        return vec![FieldError::too_long(parameters.path.clone(), PARAMETERS_MAX)];
    }

    let mut errors = Vec::new();
    if entries.contains_key("") {
        errors.push(parameters.invalid_without_value("field can not be empty."));
    }
    if size_bytes(parameters) > PARAMETERS_BYTES_MAX {
        errors.push(FieldError::too_long(
            parameters.path.clone(),
            PARAMETERS_BYTES_MAX,
        ));
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_have_size_limits() {
        for (count, value_bytes, is_valid) in [(512, 1, true), (513, 1, false), (1, 262_144, false)] {
            let parameters: Value = (0..count)
                .map(|index| (format!("k{index}"), "x".repeat(value_bytes)))
                .collect();
            let class = json!({"parameters": parameters});
            let errors = validate_parameters(&Field::of(&class, "parameters"));
            assert_eq!(errors.is_empty(), is_valid, "{count} of {value_bytes} bytes");
        }
    }
}
