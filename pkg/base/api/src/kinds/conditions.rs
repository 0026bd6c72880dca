//! Validates lists of `metav1.Condition`. kube-apiserver does so for PodDisruptionBudgets, and the schemas of
//! the Gateway API have the same rules. The conditions of Services, ServiceCIDRs and workloads are stored
//! unchecked.

use std::collections::HashSet;

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field};

const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// `ValidateConditions` (k8s.io/apimachinery, pkg/apis/meta/v1/validation)
pub(super) fn validate(conditions: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut types = HashSet::new();
    for condition in conditions.items() {
        let type_ = condition.get("type");
        let status = condition.get("status");
        let generation = condition.get("observedGeneration");
        let time = condition.get("lastTransitionTime");
        let reason = condition.get("reason");

        if !types.insert(type_.text()) {
            errors.push(type_.duplicate());
        }
        errors.extend(type_.check(names::qualified_name));

        errors.extend(status.check_one_of(&["False", "True", "Unknown"]));

        if generation.number() < 0 {
            errors.push(generation.invalid("must be greater than or equal to zero"));
        }
        if !time.is_set() {
            errors.push(time.required(""));
        }

        errors.extend(reason.check_required(names::condition_reason));
        for (field, max) in [
            (reason, REASON_BYTES_MAX),
            (condition.get("message"), MESSAGE_BYTES_MAX),
        ] {
            if field.text().len() > max {
                errors.push(FieldError::too_long(field.path, max));
            }
        }
    }

    errors
}

/// All conditions in the status of an object of the Gateway API. Unlike Go's types, its schemas require
/// `message`.
pub(crate) fn validate_gateway_status(status: &Field<'_>) -> Vec<FieldError> {
    let mut lists = vec![status.get("conditions")];
    for name in ["listeners", "parents", "ancestors"] {
        lists.extend(status.get(name).items().map(|item| item.get("conditions")));
    }

    let mut errors = Vec::new();
    for list in lists {
        errors.extend(validate(&list));
        for condition in list.items() {
            let message = condition.get("message");
            if !message.is_set() {
                errors.push(message.required(""));
            }
        }
    }

    errors
}
