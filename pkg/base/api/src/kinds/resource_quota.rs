//! ResourceQuota: aggregate limits for a namespace. Messages are those of kube-apiserver
//! (pkg/apis/core/validation, ValidateResourceQuota).

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Field, Fields, check_text, ensure_object};
use crate::types::nano_quantity;

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const CONFLICTS: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// The standard quota resources that count objects.
const COUNT_RESOURCES: [&str; 10] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
    "resourceclaims",
];
/// The standard quota resources that sum quantities.
const QUANTITY_RESOURCES: [&str; 4] = ["cpu", "ephemeral-storage", "memory", "storage"];
/// The standard quota resources that the scopes of pods apply to.
const POD_RESOURCES: [&str; 7] = [
    "cpu",
    "limits.cpu",
    "limits.memory",
    "memory",
    "pods",
    "requests.cpu",
    "requests.memory",
];

pub(crate) const KIND: Kind = Kind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    status: true,
    columns: &COLUMNS,
    default: |new, _| {
        ensure_object(new, "spec");
        ensure_object(new, "status");
    },
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Request",
        "Request represents a minimum amount of cpu/memory that a container may consume.",
        |quota, _| json!(usage(quota, |name| !name.starts_with("limits"))),
    ),
    column(
        "Limit",
        "Limits control the maximum amount of cpu/memory that a container may use independent of contention \
         on the node.",
        |quota, _| json!(usage(quota, |name| name.starts_with("limits"))),
    ),
    AGE,
];

/// Formats the usage of the resources that `include` selects, as in `cpu: 0/1, pods: 1/3`.
fn usage(quota: &Value, include: fn(&str) -> bool) -> String {
    let status = &quota["status"];
    let mut hard: Vec<(&String, &str)> = status.entries("hard").collect();
    hard.retain(|(name, _)| include(name));
    hard.sort();

    let mut texts = Vec::new();
    for (name, hard) in hard {
        let used = match status["used"].text(name) {
            "" => "0",
            used => used,
        };
        texts.push(format!("{name}: {used}/{hard}"));
    }

    texts.join(", ")
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let hard = spec.get("hard");
    let mut errors: Vec<FieldError> = spec
        .value
        .entries("hard")
        .flat_map(|(name, amount)| validate_amount(&hard, name, amount))
        .collect();

    let scopes = spec.get("scopes");
    let names = scope_names(new);
    if names.iter().any(|scope| !SCOPES.contains(scope)) {
        errors.push(scopes.invalid_json("unsupported scope"));
    }
    if !scopes_fit_resources(&names, spec.value) {
        errors.push(scopes.invalid_json("unsupported scope applied to resource"));
    }
    if has_conflict(&names) {
        errors.push(scopes.invalid_json("conflicting scopes"));
    }

    errors.extend(validate_selector(&spec));
    if old.is_some_and(|old| scope_names(old) != names) {
        errors.push(scopes.invalid_json("field is immutable"));
    }

    errors
}

fn scope_names(quota: &Value) -> BTreeSet<&str> {
    let scopes = quota["spec"].list("scopes");
    scopes
        .iter()
        .map(|scope| scope.as_str().unwrap_or_default())
        .collect()
}

fn has_conflict(scopes: &BTreeSet<&str>) -> bool {
    CONFLICTS
        .iter()
        .any(|pair| pair.iter().all(|scope| scopes.contains(scope)))
}

/// Whether each known scope applies to each standard resource of the quota. Other resources fit any scope.
fn scopes_fit_resources(scopes: &BTreeSet<&str>, spec: &Value) -> bool {
    SCOPES
        .into_iter()
        .filter(|scope| scopes.contains(scope))
        .all(|scope| {
            let supported: &[&str] = match scope {
                "BestEffort" => &["pods"],
                "VolumeAttributesClass" => &["persistentvolumeclaims", "requests.storage"],
                _ => &POD_RESOURCES,
            };
            spec.entries("hard")
                .all(|(name, _)| !is_standard(name) || supported.contains(&name.as_str()))
        })
}

/// kube-apiserver reports these errors without the index of the term.
fn validate_selector(spec: &Field<'_>) -> Vec<FieldError> {
    let selector = spec.get("scopeSelector");
    let terms = selector.get("matchExpressions");
    let mut errors = Vec::new();
    let mut names = BTreeSet::new();
    for term in terms.items() {
        names.insert(term.get("scopeName").text());
        errors.extend(validate_term(&Field::new(terms.path.clone(), term.value)));
    }

    if !scopes_fit_resources(&names, spec.value) {
        let selector = Field::new(terms.path.clone(), selector.value);
        errors.push(selector.invalid_json("unsupported scope applied to resource"));
    }
    if has_conflict(&names) {
        let scopes = Field::new(terms.path.clone(), &spec.value["scopes"]);
        errors.push(scopes.invalid_json("conflicting scopes"));
    }
    errors
}

fn validate_term(term: &Field<'_>) -> Vec<FieldError> {
    let scope = term.get("scopeName");
    let operator = term.get("operator");
    let values = term.get("values");

    let mut errors = Vec::new();
    let selects_classes = matches!(scope.text(), "PriorityClass" | "VolumeAttributesClass");
    if !SCOPES.contains(&scope.text()) {
        errors.push(scope.invalid_text("unsupported scope"));
    } else if !selects_classes && operator.text() != "Exists" {
        errors.push(operator.invalid_text(
            "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
             ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort \
             or ResourceQuotaScopeCrossNamespacePodAffinity",
        ));
    }

    match operator.text() {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.push(values.required(detail));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            errors.push(values.invalid_json(detail));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => errors.push(operator.invalid_text("not a valid selector operator")),
    }
    errors
}

/// Whether a resource name needs no domain.
pub(super) fn is_standard(name: &str) -> bool {
    let resource = ["requests.", "limits."]
        .iter()
        .find_map(|part| name.strip_prefix(part));
    QUANTITY_RESOURCES.contains(&resource.unwrap_or(name))
        || name.contains("hugepages-")
        || COUNT_RESOURCES.contains(&name)
}

fn validate_amount(hard: &Field<'_>, name: &str, amount: &str) -> Vec<FieldError> {
    let path = hard.path.key(name);
    let mut errors = check_text(&path, name, names::qualified_name);
    if !name.contains('/') && !is_standard(name) {
        for detail in [
            "must be a standard resource type or fully qualified",
            "must be a standard resource for quota",
        ] {
            errors.push(FieldError::invalid(path.clone(), name, detail));
        }
    }

    let nano = nano_quantity(amount).unwrap_or_default();
    if nano < 0 {
        errors.push(FieldError::invalid(
            path,
            amount,
            "must be greater than or equal to 0",
        ));
    } else if COUNT_RESOURCES.contains(&name) && nano % 1_000_000_000 != 0 {
        errors.push(FieldError::invalid(path, amount, "must be an integer"));
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(spec: Value) -> Value {
        json!({"metadata": {"name": "q", "namespace": "default"}, "spec": spec})
    }

    #[test]
    fn scopes_must_fit_the_standard_resources() {
        for (scope, resource, fits) in [
            ("BestEffort", "pods", true),
            ("BestEffort", "count/pods", true),
            ("BestEffort", "cpu", false),
            ("NotBestEffort", "limits.cpu", true),
            ("Terminating", "services", false),
            ("PriorityClass", "requests.example.com/gpu", true),
            ("PriorityClass", "requests.storage", false),
            ("VolumeAttributesClass", "requests.storage", true),
            ("VolumeAttributesClass", "pods", false),
        ] {
            let selector = json!({"matchExpressions": [{"scopeName": scope, "operator": "Exists"}]});
            for (field, value) in [("scopes", json!([scope])), ("scopeSelector", selector)] {
                let new = quota(json!({"hard": {resource: "1"}, field: value}));
                assert_eq!(KIND.messages(&new, None).is_empty(), fits, "{new}");

                let mut raised = new.clone();
                raised["spec"]["hard"][resource] = json!("2");
                assert_eq!(
                    KIND.messages(&raised, Some(&new)),
                    [""; 0],
                    "stored earlier: {new}"
                );
            }
        }
    }

    #[test]
    fn the_terms_of_a_selector_are_validated() {
        let term = |scope: &str, operator: &str| json!({"scopeName": scope, "operator": operator});
        for (terms, expected) in [
            (json!([term("Other", "Exists")]), "unsupported scope"),
            (json!([term("BestEffort", "DoesNotExist")]), "must be 'Exists'"),
            (json!([term("PriorityClass", "In")]), "at least one value"),
            (
                json!([term("PriorityClass", "Gt")]),
                "not a valid selector operator",
            ),
            (
                json!([{"scopeName": "PriorityClass", "operator": "Exists", "values": ["a"]}]),
                "must be no value",
            ),
            (
                json!([term("BestEffort", "Exists"), term("NotBestEffort", "Exists")]),
                "conflicting scopes",
            ),
        ] {
            let errors = KIND.messages(
                &quota(json!({"scopeSelector": {"matchExpressions": terms}})),
                None,
            );
            assert!(errors.len() == 1 && errors[0].contains(expected), "{errors:?}");
        }
    }

    #[test]
    fn scopes_can_only_be_reordered() {
        let old = quota(json!({"scopes": ["BestEffort", "Terminating"]}));
        let reordered = quota(json!({"scopes": ["Terminating", "BestEffort"]}));
        assert_eq!(KIND.messages(&reordered, Some(&old)), [""; 0]);

        let errors = KIND.messages(&quota(json!({"scopes": ["BestEffort"]})), Some(&old));
        assert!(errors[0].ends_with("field is immutable"), "{errors:?}");
    }
}
