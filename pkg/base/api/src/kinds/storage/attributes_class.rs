//! VolumeAttributesClass: parameters of CSI volumes that can change after provisioning.

use serde_json::{Value, json};

use super::class::{validate_parameters, validate_provisioner};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    namespaced: false,
    columns: &COLUMNS,
    validate,
    protection: Some("kubernetes.io/vac-protection"),
    returns_deleted: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column("DriverName", "Name of the CSI driver", |class, _| {
        json!(class.text("driverName"))
    }),
    AGE,
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let parameters = Field::of(new, "parameters");
    let mut errors = validate_provisioner(&Field::of(new, "driverName"));
    errors.extend(validate_parameters(&parameters));
    if new.entries("parameters").next().is_none() {
        errors.push(parameters.required("must contain at least one key/value pair"));
    }

    for name in ["driverName", "parameters"] {
        if old.is_some_and(|old| old[name] != new[name]) {
            errors.push(Field::of(new, name).forbidden(&format!("updates to {name} are forbidden.")));
        }
    }

    errors
}
