//! GRPCRoute: routes gRPC calls to Services by host, service, method and headers.

use serde_json::{Value, json};

use super::filters::{check_filters, check_name_value_matches};
use super::references::{check_backends, check_parents};
use super::{
    FieldDefault, check_count, check_hostnames, filters, http_route, references, rule_violation, set_defaults,
};
use crate::field::FieldError;
use crate::kind::Kind;
use crate::rules::{Checks as _, Field};

pub(crate) const KIND: Kind = Kind {
    kind: "GRPCRoute",
    plural: "grpcroutes",
    singular: "grpcroute",
    columns: &http_route::COLUMNS,
    default: |new, _| {
        set_defaults(new, DEFAULTS);
        set_defaults(new, references::DEFAULTS);
        set_defaults(new, filters::DEFAULTS);
    },
    validate,
    ..Kind::GATEWAY_API
};

const DEFAULTS: &[FieldDefault] = &[("spec.rules[].matches[].method.type", || json!("Exact"))];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = check_parents(&spec);
    errors.extend(check_hostnames(&spec));
    errors.extend(check_count(&spec.get("rules"), 16));

    for rule in spec.get("rules").items() {
        errors.extend(check_count(&rule.get("matches"), 64));
        for route_match in rule.get("matches").items() {
            errors.extend(check_name_value_matches(&route_match.get("headers")));

            let method = route_match.get("method");
            errors.extend(
                method
                    .get("type")
                    .check_supported(&["Exact", "RegularExpression"]),
            );
            if method.is_set() && method.get("service").is_empty() && method.get("method").is_empty() {
                errors.push(rule_violation(
                    &method,
                    "One or both of 'service' or 'method' must be specified",
                ));
            }
        }

        errors.extend(check_filters(&rule));
        errors.extend(check_backends(&rule));
        errors.extend(
            rule.get("backendRefs")
                .items()
                .flat_map(|backend| check_filters(&backend)),
        );
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_names_a_service_or_a_method() {
        let errors = |method: Value| {
            let mut new = json!({
                "metadata": {"name": "r", "namespace": "d"},
                "spec": {"rules": [{"matches": [{"method": method}], "backendRefs": [{"name": "a", "port": 80}]}]},
            });
            (KIND.default)(&mut new, None);
            KIND.messages(&new, None)
        };
        assert_eq!(errors(json!({"service": "a.B"})), [""; 0]);
        assert_eq!(errors(json!({})).len(), 1);
    }
}
