//! The restart policy and restart rules of a container (`validateContainerRestartPolicy`).

use crate::field::FieldError;
use crate::rules::{Checks as _, Field};

const POLICIES: [&str; 3] = ["Always", "Never", "OnFailure"];
const ACTIONS: [&str; 2] = ["Restart", "RestartAllContainers"];
const OPERATORS: [&str; 2] = ["In", "NotIn"];
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

pub(super) fn validate(container: &Field<'_>) -> Vec<FieldError> {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    let mut errors = Vec::new();
    errors.extend(policy.check_optional_one_of(&POLICIES));
    if !policy.is_set() && !rules.is_empty() {
        errors.push(policy.required("must specify restartPolicy when restart rules are used"));
    }

    errors.extend(rules.check_count(RULES_MAX));
    for rule in rules.items() {
        errors.extend(rule.get("action").check_one_of(&ACTIONS));

        let codes = rule.get("exitCodes");
        if codes.is_set() {
            errors.extend(codes.get("operator").check_one_of(&OPERATORS));
            errors.extend(codes.get("values").check_count(EXIT_CODES_MAX));
        } else {
            errors.push(codes.required("must be specified"));
        }
    }

    errors
}
