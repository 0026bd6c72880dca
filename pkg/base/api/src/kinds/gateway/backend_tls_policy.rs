//! BackendTLSPolicy: how Gateways connect to a Service with TLS, and which certificates they trust.

use serde_json::Value;

use super::{check_count, host_name, rule_violation};
use crate::columns::{AGE, NAME};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field};

pub(crate) const KIND: Kind = Kind {
    kind: "BackendTLSPolicy",
    plural: "backendtlspolicies",
    singular: "backendtlspolicy",
    short_names: &["btlspolicy"],
    columns: &COLUMNS,
    validate,
    ..Kind::GATEWAY_API
};

const COLUMNS: [Column; 2] = [NAME, AGE];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let targets = spec.get("targetRefs");
    let mut errors = check_count(&targets, 16);
    if targets.is_empty() {
        errors.push(targets.required(""));
    }

    for target in targets.items() {
        errors.extend(target.get("kind").check_required(names::path_segment));
        errors.extend(target.get("name").check_required(names::path_segment));
    }

    let validation = spec.get("validation");
    errors.extend(validation.get("hostname").check_required(host_name));

    let authorities = validation.get("caCertificateRefs");
    let known = validation.get("wellKnownCACertificates");
    errors.extend(check_count(&authorities, 8));
    if authorities.is_empty() == known.is_empty() {
        let rule = "must specify either CACertificateRefs or WellKnownCACertificates, and not both";
        errors.push(rule_violation(&validation, rule));
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_policy_names_one_kind_of_authorities() {
        let errors = |validation: Value| {
            let spec = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "a"}], "validation": validation});
            KIND.messages(
                &json!({"metadata": {"name": "p", "namespace": "d"}, "spec": spec}),
                None,
            )
        };
        let authorities = json!([{"group": "", "kind": "ConfigMap", "name": "ca"}]);
        assert_eq!(
            errors(json!({"hostname": "a.test", "caCertificateRefs": authorities})),
            [""; 0]
        );
        assert_eq!(
            errors(json!({"hostname": "a.test", "wellKnownCACertificates": "System"})),
            [""; 0]
        );
        assert_eq!(errors(json!({"hostname": "a.test"})).len(), 1);
        assert_eq!(errors(json!({"caCertificateRefs": authorities})).len(), 1);
    }
}
