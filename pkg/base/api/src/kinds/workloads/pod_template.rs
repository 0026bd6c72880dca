//! PodTemplate: a template for use by clients. No controller creates pods from it.

use serde_json::{Value, json};

use super::join_containers;
use crate::columns::{NAME, column, format_labels};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::Field;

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
        |template, _| json!(join_containers(&template["template"], "name")),
    ),
    column(
        "Images",
        "Images referenced by each container in the template.",
        |template, _| json!(join_containers(&template["template"], "image")),
    ),
    column("Pod Labels", "The labels for the pod template.", |template, _| {
        format_labels(&template["template"]["metadata"], "labels")
    }),
];

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    template::validate(&Field::of(new, "template"))
}
