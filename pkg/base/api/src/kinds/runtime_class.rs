//! RuntimeClass: a configuration of the container runtime that pods choose by name. Messages are those of
//! kube-apiserver (pkg/apis/node/validation).

use std::collections::HashSet;

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "node.k8s.io",
    kind: "RuntimeClass",
    plural: "runtimeclasses",
    singular: "runtimeclass",
    create_on_update: true,
    namespaced: false,
    columns: &COLUMNS,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Handler",
        "handler specifies the underlying runtime and configuration that the CRI implementation will use to \
         handle pods of this class.",
        |class, _| json!(class.text("handler")),
    ),
    AGE,
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let handler = Field::of(new, "handler");
    let mut errors = match old {
        Some(old) => handler.check_unchanged(&old["handler"]).into_iter().collect(),
        None => handler.check_required(names::dns_label),
    };

    let overhead = Field::of(new, "overhead");
    let scheduling = Field::of(new, "scheduling");
    errors.extend(template::validate_overhead(
        &overhead,
        &overhead.value["podFixed"],
    ));
    errors.extend(scheduling.get("nodeSelector").check_labels());

    let mut seen = HashSet::new();
    let tolerations = scheduling.get("tolerations");
    for toleration in tolerations.items() {
        errors.extend(template::validate_toleration(&toleration));
        let key = ["key", "operator", "value", "effect"].map(|name| toleration.value.text(name));
        if !seen.insert(key) {
            errors.push(toleration.duplicate());
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(handler: &str) -> Value {
        json!({"metadata": {"name": "sandboxed"}, "handler": handler})
    }

    #[test]
    fn a_class_has_a_handler_that_cannot_change() {
        assert_eq!(KIND.messages(&class("runsc"), None), [""; 0]);
        assert!(KIND.messages(&class("Run SC"), None)[0].starts_with("handler: Invalid value: \"Run SC\": "));
        assert_eq!(
            KIND.messages(&class("kata"), Some(&class("runsc"))),
            ["handler: Invalid value: \"kata\": field is immutable"]
        );
    }
}
