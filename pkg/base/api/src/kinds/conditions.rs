//! Validates lists of `metav1.Condition`. kube-apiserver does so for PodDisruptionBudgets, and the schema of
//! GatewayClass has the same rules. The conditions of Services, ServiceCIDRs and workloads are stored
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
