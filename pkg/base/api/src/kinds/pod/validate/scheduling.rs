//! Scheduling constraints: affinity, topology spread and tolerations.

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let affinity = spec.get("affinity");
    let mut errors = validate_node_selector(&affinity.get("nodeAffinity").get(REQUIRED));
    for name in ["podAffinity", "podAntiAffinity"] {
        for term in affinity.get(name).get(REQUIRED).items() {
            let key = term.get("topologyKey");
            if key.is_empty() {
                errors.push(key.required("can not be empty"));
            }
        }
    }

    for spread in spec.get("topologySpreadConstraints").items() {
        let skew = spread.get("maxSkew");
        let key = spread.get("topologyKey");
        if skew.number() <= 0 {
            errors.push(skew.invalid("must be greater than zero"));
        }
        if key.is_empty() {
            errors.push(key.required("can not be empty"));
        }

        let action = spread.get("whenUnsatisfiable");
        errors.extend(action.check_required_one_of(&["DoNotSchedule", "ScheduleAnyway"]));
    }

    let tolerations = spec.get("tolerations");
    errors.extend(
        tolerations
            .items()
            .flat_map(|toleration| validate_toleration(&toleration)),
    );
    errors
}

pub(crate) fn validate_node_selector(required: &Field<'_>) -> Vec<FieldError> {
    let terms = required.get("nodeSelectorTerms");
    if required.is_set() && terms.is_empty() {
        return vec![terms.required("must have at least one node selector term")];
    }

    let mut errors = Vec::new();
    let expressions = terms
        .items()
        .flat_map(|term| term.get("matchExpressions").items().collect::<Vec<_>>());
    for expression in expressions {
        let operator = expression.get("operator");
        let values = expression.get("values");
        let count = values.items().count();

        match operator.text() {
            "In" | "NotIn" if count == 0 => {
                let detail = "must be specified when `operator` is 'In' or 'NotIn'";
                errors.push(values.required(detail));
            }
            "Exists" | "DoesNotExist" if count > 0 => {
                let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.push(values.forbidden(detail));
            }
            "Gt" | "Lt" if count != 1 => {
                let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                errors.push(values.required(detail));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            _ => errors.push(operator.invalid("not a valid selector operator")),
        }

        errors.extend(expression.get("key").check(names::qualified_name));
    }

    errors
}

/// Follows kube-apiserver's `ValidateTolerations`.
pub(crate) fn validate_toleration(toleration: &Field<'_>) -> Vec<FieldError> {
    let key = toleration.get("key");
    let value = toleration.get("value");
    let operator = toleration.get("operator");
    let effect = toleration.get("effect");

    let mut errors = key.check_optional(names::qualified_name);
    if key.is_empty() && operator.text() != "Exists" {
        let detail =
            "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        errors.push(operator.invalid_text(detail));
    }
    if toleration.value.has("tolerationSeconds") && effect.text() != "NoExecute" {
        let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        errors.push(effect.invalid_text(detail));
    }

    match operator.text() {
        "" | "Equal" => {
            let problems = names::label_value(value.text());
            if !problems.is_empty() {
                let detail = problems.join(";");
                errors.push(FieldError::invalid(operator.path.clone(), value.text(), detail));
            }
        }
        "Exists" if !value.is_empty() => {
            let detail = "value must be empty when `operator` is 'Exists'";
            errors.push(FieldError::invalid(operator.path.clone(), value.text(), detail));
        }
        "Exists" => {}
        _ => errors.extend(operator.check_required_one_of(&["Equal", "Exists"])),
    }

    if !effect.is_empty() {
        errors.extend(effect.check_required_one_of(&["NoSchedule", "PreferNoSchedule", "NoExecute"]));
    }

    errors
}
