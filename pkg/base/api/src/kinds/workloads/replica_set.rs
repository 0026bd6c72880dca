//! ReplicaSet.

use serde_json::{Value, json};

use super::{
    CONTAINERS, IMAGES, INVALID_SELECTOR, SELECTOR, validate_not_negative, validate_selector,
    validate_template, validate_template_labels,
};
use crate::columns::{AGE, NAME, column, integer};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "ReplicaSet",
    plural: "replicasets",
    singular: "replicaset",
    short_names: &["rs"],
    selectable_fields: &["status.replicas"],
    columns: &COLUMNS,
    default,
    validate,
    scales: true,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 8] = [NAME, DESIRED, CURRENT, READY, AGE, CONTAINERS, IMAGES, SELECTOR];

pub(super) const DESIRED: Column = integer(column(
    "Desired",
    "Replicas is the number of desired pods.",
    |set, _| json!(set["spec"].number("replicas")),
));

pub(super) const CURRENT: Column = integer(column(
    "Current",
    "Replicas is the most recently observed number of non-terminating pods.",
    |set, _| json!(set["status"].number("replicas")),
));

pub(super) const READY: Column = integer(column(
    "Ready",
    "The number of non-terminating pods with a Ready Condition.",
    |set, _| json!(set["status"].number("readyReplicas")),
));

pub(super) fn default(new: &mut Value, _old: Option<&Value>) {
    set_default(ensure_object(new, "spec"), "replicas", 1);
    template::default(&mut new["spec"]);
    set_default(ensure_object(new, "status"), "replicas", 0);
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = validate_not_negative(&spec, &["replicas", "minReadySeconds"]);
    // kube-apiserver's message also says "deployment".
    errors.extend(validate_selector(&spec, "deployment", INVALID_SELECTOR));
    errors.extend(validate_template_labels(&spec));
    errors.extend(validate_template(&spec.get("template"), "ReplicaSet"));

    if let Some(old) = old {
        errors.extend(spec.get("selector").check_unchanged(&old["spec"]["selector"]));
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_errors_of_a_template_are_reported() {
        let labels = json!({"a": "b"});
        let template =
            json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "_", "image": "i"}]}});
        let mut old = json!({
            "metadata": {"name": "a", "namespace": "default"},
            "spec": {"selector": {"matchLabels": labels}, "template": template},
        });
        default(&mut old, None);

        assert!(!KIND.validate(&old, None).is_empty());

        let mut new = old.clone();
        new["spec"]["replicas"] = json!(2);
        assert_eq!(KIND.messages(&new, Some(&old)), [""; 0]);

        new["spec"]["template"]["spec"]["nodeName"] = json!("_");
        let errors = KIND.messages(&new, Some(&old));
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].starts_with("spec.template.spec.nodeName"));
    }
}
