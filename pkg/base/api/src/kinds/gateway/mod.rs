//! The kinds of the Gateway API (gateway.networking.k8s.io), with the defaults and rules of their
//! CustomResourceDefinitions.

pub(crate) mod backend_tls_policy;
pub(crate) mod filters;
pub(crate) mod gateway_class;
pub(crate) mod gateways;
pub(crate) mod grpc_route;
pub(crate) mod http_route;
pub(crate) mod listener_set;
pub(crate) mod port_route;
pub(crate) mod reference_grant;
pub(crate) mod references;
pub(crate) mod tls_route;

use serde_json::{Map, Value};

use crate::field::FieldError;
use crate::gateway::GROUP;
use crate::names;
use crate::rules::{Checks as _, Field};

/// A field path and its default. `[]` after a name selects every item of the list.
pub(super) type FieldDefault = (&'static str, fn() -> Value);

/// Sets missing fields. Missing parent objects are not created.
pub(super) fn set_defaults(object: &mut Value, defaults: &[FieldDefault]) {
    for (path, value) in defaults {
        set_default(object, path, *value);
    }
}

fn set_default(object: &mut Value, path: &str, default: fn() -> Value) {
    let Some(fields) = object.as_object_mut() else {
        return;
    };
    let Some((name, rest)) = path.split_once('.') else {
        return insert(fields, path, default);
    };

    match name.strip_suffix("[]") {
        None => {
            if let Some(child) = fields.get_mut(name) {
                set_default(child, rest, default);
            }
        }
        Some(list) => {
            let items = fields.get_mut(list).and_then(Value::as_array_mut);
            for item in items.into_iter().flatten() {
                set_default(item, rest, default);
            }
        }
    }
}

fn insert(fields: &mut Map<String, Value>, name: &str, default: fn() -> Value) {
    if fields.get(name).is_none_or(Value::is_null) {
        fields.insert(name.to_string(), default());
    }
}

/// `a.test` or `*.a.test`
pub(super) fn host_name(host: &str) -> Vec<String> {
    if host.starts_with('*') {
        names::wildcard_subdomain(host)
    } else {
        names::dns_subdomain(host)
    }
}

pub(super) fn check_hostnames(spec: &Field<'_>) -> Vec<FieldError> {
    let hostnames = spec.get("hostnames");
    let mut errors = check_count(&hostnames, 16);
    for hostname in hostnames.items() {
        errors.extend(hostname.check(host_name));
        errors.extend(hostname.check_no_address());
    }

    errors
}

pub(super) fn check_count(list: &Field<'_>, max: usize) -> Vec<FieldError> {
    list.check_count(max).into_iter().collect()
}

/// The error for a cross-field rule, in kube-apiserver's format.
pub(super) fn rule_violation(object: &Field<'_>, rule: &str) -> FieldError {
    let type_ = if object.value.is_array() {
        "array"
    } else {
        "object"
    };
    FieldError::invalid(object.path.clone(), type_, rule)
}

/// Whether a reference points to a Gateway. Its `group` and `kind` are always set, because both have defaults.
pub(super) fn is_gateway(reference: &Field<'_>) -> bool {
    reference.get("group").text() == GROUP && reference.get("kind").text() == "Gateway"
}
