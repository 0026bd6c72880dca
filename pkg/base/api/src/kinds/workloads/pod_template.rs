//! PodTemplate: a template for use by clients. No controller creates pods from it.

use serde_json::{Value, json};

use crate::columns::{NAME, column, or_none};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::{Field, Fields};

pub(crate) const KIND: Kind = Kind {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    columns: &COLUMNS,
    default: |new, _| template::default(new),
    validate,
    generation: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Containers",
        "Names of each container in the template.",
        |template, _| from_containers(template, "name"),
    ),
    column(
        "Images",
        "Images referenced by each container in the template.",
        |template, _| from_containers(template, "image"),
    ),
    column("Pod Labels", "The labels for the pod template.", |template, _| {
        let labels = template["template"]["metadata"].entries("labels");
        let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        or_none(&labels.join(","))
    }),
];

fn from_containers(template: &Value, field: &str) -> Value {
    let containers = template["template"]["spec"].list("containers").iter();
    let texts: Vec<&str> = containers.map(|container| container.text(field)).collect();
    json!(texts.join(","))
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    template::validate(&Field::of(new, "template"))
}
