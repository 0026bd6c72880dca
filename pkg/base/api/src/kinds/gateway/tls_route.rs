//! TLSRoute: routes TLS connections to Services by server name.

use serde_json::Value;

use super::references::{check_backends, check_parents};
use super::{check_count, check_hostnames, http_route, references, set_defaults};
use crate::field::FieldError;
use crate::kind::Kind;
use crate::rules::Field;

pub(crate) const KIND: Kind = Kind {
    kind: "TLSRoute",
    plural: "tlsroutes",
    singular: "tlsroute",
    columns: &http_route::COLUMNS,
    default: |new, _| set_defaults(new, references::DEFAULTS),
    validate,
    ..Kind::GATEWAY_API
};

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = check_parents(&spec);
    errors.extend(check_hostnames(&spec));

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
