//! Validation with the messages of kube-apiserver (pkg/apis/admissionregistration/validation). Label
//! selectors and conditions are validated by [`Kind::validate`].

mod field;
mod mutation;
mod policy;
mod rules;
mod webhook;

use serde_json::Value;
use svcnet_api::{FieldError, Kind};

use self::field::Field;
use crate::kind::AdmissionKind;

/// Validates a webhook configuration, policy or binding that has its defaults. Other kinds have no errors.
///
/// Only the parts that an update changes are validated, so that an object that a later release would refuse
/// can still lose its finalizers.
pub fn validate(kind: &Kind, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    if kind.group != crate::GROUP {
        return Vec::new();
    }

    let errors = std::cell::RefCell::default();
    if is_changed(new, old, "webhooks") {
        webhook::validate(&Field::root(new, "webhooks", &errors));
    }

    if is_changed(new, old, "spec") {
        let spec = Field::root(new, "spec", &errors);
        match AdmissionKind::from_name(kind.kind) {
            Some(AdmissionKind::ValidatingPolicy) => policy::validate(&new["metadata"], &spec),
            Some(AdmissionKind::ValidatingBinding) => policy::validate_binding(&spec),
            Some(AdmissionKind::MutatingPolicy) => mutation::validate(&spec),
            Some(AdmissionKind::MutatingBinding) => mutation::validate_binding(&spec),
            Some(AdmissionKind::MutatingWebhooks | AdmissionKind::ValidatingWebhooks) | None => {}
        }
    }

    if is_changed(new, old, "status") {
        policy::validate_status(&Field::root(new, "status", &errors));
    }

    errors.into_inner()
}

fn is_changed(new: &Value, old: Option<&Value>, name: &str) -> bool {
    old.is_none_or(|old| old[name] != new[name])
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::Fields as _;
    use svcnet_api::registry::by_kind;

    use super::*;

    /// The expected results are those of kube-apiserver 1.34.3, but with the right path for a Service's
    /// missing name or namespace.
    #[test]
    fn defaults_and_errors_are_those_of_kubernetes() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("answers.json")).unwrap();
        for case in cases {
            let mut object = case["object"].clone();
            object["metadata"] = json!({"name": "x"});
            let kind = by_kind("admissionregistration.k8s.io/v1", object.text("kind")).unwrap();
            crate::default(kind, &mut object);

            let errors = [kind.validate(&object, None), validate(kind, &object, None)].concat();
            let errors: Vec<_> = errors.iter().map(|error| json!(error.to_string())).collect();
            assert_eq!(errors, case.list("errors"), "{object}");
            assert_eq!(validate(kind, &object, Some(&object)), []);

            if errors.is_empty() {
                assert_eq!(
                    object.get("spec").unwrap_or(&object["webhooks"]),
                    &case["defaulted"]
                );
            }
        }
    }
}
