//! L2Advertisement (MetalLB): the pools whose addresses are announced on the local network.

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::Deserialize;
use serde_json::Value;

use crate::columns::{NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::metallb::ANNOTATION_IGNORED;
use crate::rules::{Field, Fields, ensure_object};
use crate::selector::LabelSelector;
use crate::wellknown::NAMESPACE_METALLB;

pub(crate) const KIND: Kind = Kind {
    kind: "L2Advertisement",
    plural: "l2advertisements",
    singular: "l2advertisement",
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::METALLB
};

// The columns of MetalLB's CustomResourceDefinition.
const COLUMNS: [Column; 5] = [
    NAME,
    column(
        "IPAddressPools",
        "The pools that are announced, by name.",
        |object, _| as_json(&object["spec"]["ipAddressPools"]),
    ),
    column(
        "IPAddressPool Selectors",
        "The pools that are announced, by label.",
        |object, _| as_json(&object["spec"]["ipAddressPoolSelectors"]),
    ),
    column(
        "Interfaces",
        "The interfaces on which addresses are announced.",
        |object, _| as_json(&object["spec"]["interfaces"]),
    ),
    Column {
        priority: 10,
        ..column(
            "Node Selectors",
            "The nodes that may announce the addresses.",
            |object, _| as_json(&object["spec"]["nodeSelectors"]),
        )
    },
];

/// A cell with the JSON of a list, empty if the list is missing.
pub(super) fn as_json(value: &Value) -> Value {
    if value.is_null() {
        Value::Null
    } else {
        value.to_string().into()
    }
}

fn default(new: &mut Value, old: Option<&Value>) {
    mark_ignored(new, old);
}

/// Annotates new objects outside MetalLB's namespace, which have no effect. Updates preserve the annotation:
/// objects without it predate it and stay in effect.
pub(super) fn mark_ignored(new: &mut Value, old: Option<&Value>) {
    let value = if new["metadata"].text("namespace") == NAMESPACE_METALLB {
        Value::Null
    } else if let Some(old) = old {
        ignored_annotation(old).clone()
    } else {
        format!("not in {NAMESPACE_METALLB}").into()
    };

    if *ignored_annotation(new) == value {
        return;
    }

    // The metadata or its annotations may be missing, because validation runs later.
    ensure_object(new, "metadata");
    let annotations = ensure_object(&mut new["metadata"], "annotations");
    if value.is_null() {
        annotations.remove(ANNOTATION_IGNORED);
    } else {
        annotations.insert(ANNOTATION_IGNORED.to_string(), value);
    }
}

fn ignored_annotation(object: &Value) -> &Value {
    &object["metadata"]["annotations"][ANNOTATION_IGNORED]
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let spec = Field::of(new, "spec");
    for list in ["ipAddressPoolSelectors", "nodeSelectors", "serviceSelectors"] {
        errors.extend(validate_selectors(&spec.get(list)));
    }

    for preferred in spec.get("preferredNodeSelectors").items() {
        let weight = preferred.get("weight");
        if !(1..=100).contains(&weight.number()) {
            let detail = "should be greater than or equal to 1 and less than or equal to 100";
            errors.push(FieldError::invalid(weight.path.clone(), weight.number(), detail));
        }
        errors.extend(validate_selector(&preferred.get("preference")));
    }

    for list in ["ipAddressPools", "interfaces"] {
        errors.extend(spec.get(list).duplicates());
    }

    errors
}

/// Validates a list of `metav1.LabelSelector`s.
pub(super) fn validate_selectors(list: &Field<'_>) -> Vec<FieldError> {
    list.items().filter_map(|item| validate_selector(&item)).collect()
}

fn validate_selector(field: &Field<'_>) -> Option<FieldError> {
    // The schema check covers the structure, but not the operators and values.
    let typed = meta::LabelSelector::deserialize(field.value).ok()?;
    let error = LabelSelector::try_from(&typed).err()?;
    Some(field.invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_and_repeated_names_are_checked() {
        let new = json!({
            "metadata": {"name": "a", "namespace": "metallb-system"},
            "spec": {
                "ipAddressPools": ["a", "a"],
                "nodeSelectors": [
                    {"matchLabels": {"a": "b"}},
                    {"matchExpressions": [{"key": "a", "operator": "Is"}]},
                ],
            },
        });
        let messages: Vec<String> = KIND.messages(&new, None);

        assert_eq!(
            messages,
            [
                "spec.nodeSelectors[1]: Invalid value: \
                 {\"matchExpressions\":[{\"key\":\"a\",\"operator\":\"Is\"}]}: \"Is\" is not a valid label \
                 selector operator",
                "spec.ipAddressPools[1]: Duplicate value: \"a\"",
            ]
        );
    }

    #[test]
    fn weights_are_those_of_the_custom_resource_definition() {
        let new = json!({
            "metadata": {"name": "a", "namespace": "metallb-system"},
            "spec": {
                "preferredNodeSelectors": [
                    {"weight": 100, "preference": {}},
                    {"weight": 101, "preference": {}},
                    {"weight": 1, "preference": {"matchExpressions": [{"key": "a", "operator": "Is"}]}},
                ],
            },
        });
        let errors = KIND.validate(&new, None);
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();

        assert_eq!(messages.len(), 2, "{messages:?}");
        assert!(
            messages[0].starts_with("spec.preferredNodeSelectors[1].weight: Invalid value: 101"),
            "{messages:?}"
        );
        assert!(
            messages[1].starts_with("spec.preferredNodeSelectors[2].preference: "),
            "{messages:?}"
        );
    }

    fn admit(namespace: &str, old: Option<&Value>) -> Value {
        let mut new = json!({"metadata": {"name": "a", "namespace": namespace}, "spec": {}});
        mark_ignored(&mut new, old);
        new
    }

    #[test]
    fn objects_in_other_namespaces_stay_annotated() {
        let annotated = admit("default", None);
        assert_eq!(
            annotated["metadata"]["annotations"][ANNOTATION_IGNORED],
            "not in metallb-system"
        );
        assert_eq!(
            admit("default", Some(&annotated)),
            annotated,
            "clients cannot remove the annotation"
        );

        let legacy = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": {}});
        assert_eq!(admit("default", Some(&legacy)), legacy);
        assert_eq!(
            admit("metallb-system", None)["metadata"]["annotations"],
            Value::Null
        );
    }
}
