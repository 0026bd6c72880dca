//! ReplicationController, the predecessor of ReplicaSets. Its selector is a map of labels.

use serde_json::Value;

use super::replica_set::{CURRENT, DESIRED, READY};
use super::{CONTAINERS, IMAGES, validate_not_negative, validate_template};
use crate::columns::{AGE, NAME, column, format_labels, wide};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Field, Fields, ensure_object};

pub(crate) const KIND: Kind = Kind {
    group: "",
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    singular: "replicationcontroller",
    short_names: &["rc"],
    selectable_fields: &["status.replicas"],
    columns: &COLUMNS,
    default,
    validate,
    scales: true,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 8] = [
    NAME,
    DESIRED,
    CURRENT,
    READY,
    AGE,
    CONTAINERS,
    IMAGES,
    wide(column(
        "Selector",
        "Selector is a label query over pods that should match the Replicas count.",
        |controller, _| format_labels(&controller["spec"], "selector"),
    )),
];

/// The template's labels are the default of the selector, and of the object's own labels.
fn default(new: &mut Value, old: Option<&Value>) {
    let has_template = new["spec"].has("template");
    super::replica_set::default(new, old);
    if !has_template {
        // `template` is required here, and defaults do not create it.
        ensure_object(new, "spec").remove("template");
        return;
    }

    let labels = new["spec"]["template"]["metadata"]["labels"].clone();
    if labels.as_object().is_none_or(serde_json::Map::is_empty) {
        return;
    }

    if new["spec"].entries("selector").next().is_none() {
        new["spec"]["selector"] = labels.clone();
    }
    if new["metadata"].entries("labels").next().is_none() {
        ensure_object(new, "metadata").insert("labels".to_string(), labels);
    }
}

/// `ValidateReplicationControllerSpec`
fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = validate_not_negative(&spec, &["minReadySeconds", "replicas"]);

    let selector = spec.get("selector");
    let template = spec.get("template");
    if spec.value.entries("selector").next().is_none() {
        errors.push(selector.required(""));
    }

    if !template.is_set() {
        errors.push(template.required(""));
        return errors;
    }

    let labels = template.get("metadata").get("labels");
    let is_selected = spec
        .value
        .entries("selector")
        .all(|(key, value)| labels.value[key] == value);
    if !is_selected {
        errors.push(labels.invalid("`selector` does not match template `labels`"));
    }

    errors.extend(validate_template(&template, "ReplicationController"));
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_come_from_the_template() {
        let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": []}});
        let mut new = json!({"metadata": {"name": "a"}, "spec": {"template": template}});
        default(&mut new, None);
        assert_eq!(new["spec"]["selector"], json!({"app": "a"}));
        assert_eq!(new["metadata"]["labels"], json!({"app": "a"}));
        assert_eq!((COLUMNS[7].cell)(&new, 0), "app=a");
    }
}
