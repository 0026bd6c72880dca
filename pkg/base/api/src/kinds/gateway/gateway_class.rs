//! GatewayClass: the controller that implements Gateways.
//!
//! This kind is validated without its schema. Every cluster has a GatewayClass, and one without Gateways
//! should not load the CEL compiler.

use serde_json::{Value, json};

use super::condition_status;
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::conditions;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text};

const DESCRIPTION_MAX: usize = 64;

pub(crate) const KIND: Kind = Kind {
    kind: "GatewayClass",
    plural: "gatewayclasses",
    singular: "gatewayclass",
    short_names: &["gc"],
    namespaced: false,
    columns: &COLUMNS,
    validate,
    ..Kind::GATEWAY_API
};

const COLUMNS: [Column; 5] = [
    NAME,
    column(
        "Controller",
        "The controller that manages Gateways of this class.",
        |class, _| json!(class["spec"].text("controllerName")),
    ),
    column(
        "Accepted",
        "Whether the controller has accepted the class.",
        |class, _| condition_status(&class["status"], "Accepted"),
    ),
    AGE,
    Column {
        priority: 1,
        ..column("Description", "The description of the class.", |class, _| {
            class["spec"]["description"].clone()
        })
    },
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let controller = spec.get("controllerName");
    let mut errors = Vec::new();

    if controller.is_empty() {
        errors.push(controller.required(""));
    } else if let Some((domain, path)) = controller.text().split_once('/')
        && !path.is_empty()
    {
        errors.extend(check_text(&controller.path, domain, names::dns_subdomain));
        errors.extend(check_text(&controller.path, path, names::http_path));
    } else {
        errors.push(controller.invalid("must be a domain and a path, such as \"example.com/gateway\""));
    }

    if old.is_some_and(|old| old["spec"]["controllerName"] != *controller.value) {
        errors.push(controller.invalid("Value is immutable"));
    }

    let description = spec.get("description");
    if description.text().chars().count() > DESCRIPTION_MAX {
        errors.push(FieldError::too_long(description.path, DESCRIPTION_MAX));
    }

    let parameters = spec.get("parametersRef");
    if parameters.is_set() {
        errors.extend(parameters.get("kind").check_required(names::path_segment));
        errors.extend(parameters.get("name").check_required(names::path_segment));
    }

    let conditions = Field::of(new, "status").get("conditions");
    errors.extend(conditions::validate(&conditions));
    // Unlike Go's type, the schema requires a message.
    for condition in conditions.items() {
        let message = condition.get("message");
        if !message.is_set() {
            errors.push(message.required(""));
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(name: &str) -> Value {
        json!({"metadata": {"name": "c"}, "spec": {"controllerName": name}})
    }

    #[test]
    fn the_controller_is_a_domain_with_a_path_and_stays() {
        assert!(KIND.messages(&class("svcnet.io/gateway"), None).is_empty());
        assert_eq!(
            KIND.messages(&class(""), None),
            ["spec.controllerName: Required value"]
        );
        assert_eq!(KIND.messages(&class("nginx"), None).len(), 1);
        assert_eq!(
            KIND.messages(&class("a.b/c"), Some(&class("a.b/d"))),
            ["spec.controllerName: Invalid value: \"a.b/c\": Value is immutable"]
        );
    }
}
