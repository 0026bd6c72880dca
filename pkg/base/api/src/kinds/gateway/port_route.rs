//! TCPRoute and UDPRoute: forward everything that arrives at a port.

use serde_json::Value;

use super::references::{check_backends, check_parents};
use super::{check_count, references, set_defaults};
use crate::columns::{AGE, NAME};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::Field;

pub(crate) const TCP: Kind = Kind {
    kind: "TCPRoute",
    plural: "tcproutes",
    singular: "tcproute",
    ..ROUTE
};

pub(crate) const UDP: Kind = Kind {
    kind: "UDPRoute",
    plural: "udproutes",
    singular: "udproute",
    ..ROUTE
};

const ROUTE: Kind = Kind {
    columns: &COLUMNS,
    default: |new, _| set_defaults(new, references::DEFAULTS),
    validate,
    ..Kind::GATEWAY_API
};

const COLUMNS: [Column; 2] = [NAME, AGE];

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = check_parents(&spec);

    let rules = spec.get("rules");
    if rules.is_empty() {
        errors.push(rules.required(""));
    }
    errors.extend(check_count(&rules, 1));

    for rule in rules.items() {
        let backends = rule.get("backendRefs");
        if backends.is_empty() {
            errors.push(backends.required(""));
        }
        errors.extend(check_backends(&rule));
    }

    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_route_has_one_rule_with_a_backend() {
        let errors = |rules: Value| {
            let mut new = json!({"metadata": {"name": "r", "namespace": "d"}, "spec": {"rules": rules}});
            (TCP.default)(&mut new, None);
            TCP.messages(&new, None)
        };
        let rule = json!({"backendRefs": [{"name": "git", "port": 22}]});
        assert_eq!(errors(json!([rule])), [""; 0]);
        assert_eq!(errors(json!([])), ["spec.rules: Required value"]);
        assert_eq!(errors(json!([{}])), ["spec.rules[0].backendRefs: Required value"]);
        assert_eq!(errors(json!([rule, rule])).len(), 1);
    }
}
