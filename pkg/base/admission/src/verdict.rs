//! Combines the evaluations of all policies and bindings for one request.

use std::collections::BTreeMap;

use serde_json::json;
use svcnet_api::{ApiError, Reason};

use crate::policy::{Binding, Evaluation, Policy};
use crate::request::Attributes;

const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";
/// Maximum warnings, and maximum values of one audit annotation.
const ENTRIES_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Verdict {
    /// The first denial.
    denial: Option<Denial>,
    warnings: Vec<String>,
    /// The distinct values of each key.
    annotations: BTreeMap<String, Vec<String>>,
}

#[derive(Debug)]
struct Denial {
    reason: Reason,
    message: String,
}

impl Verdict {
    pub fn add(&mut self, policy: &Policy, binding: &Binding, evaluation: Evaluation) {
        let actions = &binding.actions;
        for violation in evaluation.violations {
            if actions.deny {
                self.deny(policy, Some(binding), violation.reason, &violation.message);
            }

            if actions.warn && self.warnings.len() < ENTRIES_MAX {
                self.warnings.push(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                    policy.name, binding.name, violation.message
                ));
            }

            // As in Kubernetes, only the first failure is recorded.
            if actions.audit && !self.annotations.contains_key(FAILURE_ANNOTATION) {
                let failure = json!([{
                    "message": violation.message,
                    "policy": policy.name,
                    "binding": binding.name,
                    "expressionIndex": violation.index,
                    "validationActions": actions.names,
                }]);
                self.annotate(FAILURE_ANNOTATION.to_string(), failure.to_string());
            }
        }

        for (key, value) in evaluation.annotations {
            self.annotate(format!("{}/{key}", policy.name), value);
        }

        if let Some(message) = evaluation.annotation_error {
            self.deny(policy, Some(binding), Reason::Invalid, &message);
        }
    }

    /// Records that a policy, or one of its bindings, cannot be evaluated.
    pub fn misconfigured(&mut self, policy: &Policy, binding: Option<&Binding>, detail: &str) {
        if !policy.fails_open {
            let subject = if binding.is_some() { "binding" } else { "policy" };
            let message = format!("failed to configure {subject}: {detail}");
            self.deny(policy, binding, Reason::Invalid, &message);
        }
    }

    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The keys and values of the audit annotations.
    pub fn annotations(&self) -> Vec<(String, String)> {
        self.annotations
            .iter()
            .map(|(key, values)| (key.clone(), values.join(", ")))
            .collect()
    }

    /// The error for the client, if the request is denied.
    pub fn denial(&self, request: &Attributes<'_>) -> Option<ApiError> {
        let Denial { reason, message } = self.denial.as_ref()?;

        let mut error = ApiError::forbidden(request.resource, request.name.unwrap_or_default(), message);
        error.reason = *reason;
        if let Some(details) = &mut error.details {
            details["causes"] = json!([{"message": message}]);
        }

        Some(error)
    }

    fn deny(&mut self, policy: &Policy, binding: Option<&Binding>, reason: Reason, detail: &str) {
        if self.denial.is_some() {
            return;
        }

        let policy = &policy.name;
        let binding = match binding {
            Some(binding) => format!(" with binding '{}'", binding.name),
            None => String::new(),
        };
        let message = format!("ValidatingAdmissionPolicy '{policy}'{binding} denied request: {detail}");
        self.denial = Some(Denial { reason, message });
    }

    fn annotate(&mut self, key: String, value: String) {
        let values = self.annotations.entry(key).or_default();
        if values.len() < ENTRIES_MAX && !values.contains(&value) {
            values.push(value);
        }
    }
}
