//! Validation rules that several kinds share, with kube-apiserver's messages.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::{Map, Value};
pub(crate) use svcnet_model::{Field, Fields};

use crate::field::{FieldError, FieldPath};
use crate::names;
use crate::types::legacy;

/// Values of `protocol`, as error messages list them.
pub(crate) const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

/// The rules that apply to one field.
pub(crate) trait Checks {
    /// Applies a rule of [`names`] to the text.
    fn check(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError>;

    /// Like [`Self::check`], but accepts a missing or empty string.
    fn check_optional(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError>;

    /// Like [`Self::check`], but accepts a missing string. For Go's pointer fields, where an empty string is
    /// a value.
    fn check_if_set(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError>;

    /// Like [`Self::check`], for a string that must not be empty.
    fn check_required(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError>;

    /// Requires a valid port number.
    fn check_port(&self) -> Option<FieldError>;

    /// Requires one of the supported strings.
    fn check_required_one_of(&self, supported: &[&str]) -> Option<FieldError>;

    /// Like [`Self::check_required_one_of`], but reports a missing value as an unsupported one.
    fn check_one_of(&self, supported: &[&str]) -> Option<FieldError>;

    /// Requires one of the supported strings, if the field is set.
    fn check_optional_one_of(&self, supported: &[&str]) -> Option<FieldError>;

    /// Requires the old value, like kube-apiserver's `ValidateImmutableField`.
    fn check_unchanged(&self, old: &Value) -> Option<FieldError>;

    /// Requires a path such as `acme.io/foo`, like kube-apiserver's `IsDomainPrefixedPath`.
    fn check_domain_prefixed_path(&self) -> Vec<FieldError>;

    /// Requires an address that identifies one endpoint from any host: not loopback, link-local or similar
    /// (`ValidateNonSpecialIP`).
    fn check_endpoint_address(&self) -> Vec<FieldError>;

    /// Like [`Self::check_endpoint_address`], but with the message that older kinds use for an invalid
    /// address.
    fn check_legacy_endpoint_address(&self) -> Vec<FieldError>;

    /// Validates labels, or a selector made of them.
    fn check_labels(&self) -> Vec<FieldError>;

    /// Follows `ValidateLabelSelector` (k8s.io/apimachinery, pkg/apis/meta/v1/validation).
    fn check_label_selector(&self) -> Vec<FieldError>;

    /// Rejects a negative number, like kube-apiserver's `ValidateNonnegativeField`.
    fn check_not_negative(&self) -> Option<FieldError>;

    /// Validates the group, kind and name of a reference to an object of any kind
    /// (`validateIngressTypedLocalObjectReference`).
    fn check_reference(&self) -> Vec<FieldError>;

    /// Validates the addresses of a load balancer (`ValidateLoadBalancerStatus`).
    fn check_load_balancer(&self) -> Vec<FieldError>;

    fn check_not_ip_address(&self) -> Option<FieldError>;
}

impl Checks for Field<'_> {
    fn check(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        check_text(&self.path, self.text(), rule)
    }

    fn check_optional(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.text().is_empty() {
            Vec::new()
        } else {
            self.check(rule)
        }
    }

    fn check_if_set(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.is_set() {
            self.check(rule)
        } else {
            Vec::new()
        }
    }

    fn check_required(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.text().is_empty() {
            vec![self.required("")]
        } else {
            self.check(rule)
        }
    }

    fn check_port(&self) -> Option<FieldError> {
        let number = self.number();
        if (1..=65535).contains(&number) {
            return None;
        }

        let detail = "must be between 1 and 65535, inclusive";
        Some(FieldError::invalid(self.path.clone(), number, detail))
    }

    fn check_required_one_of(&self, supported: &[&str]) -> Option<FieldError> {
        if self.text().is_empty() {
            return Some(self.required(""));
        }
        self.check_one_of(supported)
    }

    fn check_one_of(&self, supported: &[&str]) -> Option<FieldError> {
        if supported.contains(&self.text()) {
            return None;
        }
        Some(FieldError::not_supported(
            self.path.clone(),
            self.text(),
            supported,
        ))
    }

    fn check_optional_one_of(&self, supported: &[&str]) -> Option<FieldError> {
        if !self.is_set() {
            return None;
        }
        self.check_one_of(supported)
    }

    fn check_unchanged(&self, old: &Value) -> Option<FieldError> {
        if self.value == old {
            return None;
        }
        Some(self.invalid("field is immutable"))
    }

    fn check_domain_prefixed_path(&self) -> Vec<FieldError> {
        if self.is_empty() {
            return vec![self.required("")];
        }

        match self.text().split_once('/') {
            Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
                let mut errors = check_text(&self.path, domain, names::dns_subdomain);
                errors.extend(check_text(&self.path, path, names::http_path));
                errors
            }
            _ => vec![self.invalid("must be a domain-prefixed path (such as \"acme.io/foo\")")],
        }
    }

    fn check_endpoint_address(&self) -> Vec<FieldError> {
        let value = self.text();
        let Some(address) = legacy::address(value) else {
            return vec![self.invalid("must be a valid IP address")];
        };

        let link_local = match address {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        let link_local_multicast = match address {
            IpAddr::V4(v4) => v4.octets().starts_with(&[224, 0, 0]),
            IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
        };

        let mut errors = Vec::new();
        if address.is_unspecified() {
            errors.push(self.invalid(format!("may not be unspecified ({value})")));
        }
        if address.is_loopback() {
            errors.push(self.invalid("may not be in the loopback range (127.0.0.0/8, ::1/128)"));
        }
        if link_local {
            errors.push(self.invalid("may not be in the link-local range (169.254.0.0/16, fe80::/10)"));
        }
        if link_local_multicast {
            let detail = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";
            errors.push(self.invalid(detail));
        }

        errors
    }

    fn check_legacy_endpoint_address(&self) -> Vec<FieldError> {
        let malformed = self.check(names::ip_address);
        if malformed.is_empty() {
            self.check_endpoint_address()
        } else {
            malformed
        }
    }

    fn check_labels(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for (key, value) in self.value.as_object().into_iter().flatten() {
            errors.extend(check_text(&self.path, key, names::qualified_name));
            errors.extend(check_text(
                &self.path,
                value.as_str().unwrap_or_default(),
                names::label_value,
            ));
        }

        errors
    }

    fn check_label_selector(&self) -> Vec<FieldError> {
        let mut errors = self.get("matchLabels").check_labels();
        for expression in self.get("matchExpressions").items() {
            let operator = expression.get("operator");
            let values = expression.get("values");

            match operator.text() {
                "In" | "NotIn" if values.is_empty() => {
                    errors.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
                }
                "Exists" | "DoesNotExist" if !values.is_empty() => {
                    let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                    errors.push(values.forbidden(detail));
                }
                "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
                other => {
                    let detail = "not a valid selector operator";
                    errors.push(FieldError::invalid(operator.path, other, detail));
                }
            }

            errors.extend(expression.get("key").check(names::qualified_name));
            errors.extend(values.items().flat_map(|value| value.check(names::label_value)));
        }

        errors
    }

    fn check_not_negative(&self) -> Option<FieldError> {
        if self.number() >= 0 {
            return None;
        }
        Some(self.invalid("must be greater than or equal to 0"))
    }

    fn check_reference(&self) -> Vec<FieldError> {
        let mut errors = self.get("apiGroup").check_if_set(names::dns_subdomain);
        for field in ["kind", "name"] {
            errors.extend(self.get(field).check_required(names::path_segment));
        }
        errors
    }

    fn check_load_balancer(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for ingress in self.get("ingress").items() {
            errors.extend(ingress.get("ip").check_optional(names::ip_address));

            let hostname = ingress.get("hostname");
            errors.extend(hostname.check_optional(names::dns_subdomain));
            errors.extend(hostname.check_not_ip_address());
        }

        errors
    }

    fn check_not_ip_address(&self) -> Option<FieldError> {
        if self.text().parse::<IpAddr>().is_err() {
            return None;
        }
        Some(self.invalid("must be a DNS name, not an IP address"))
    }
}

/// Removes the errors that the stored object has too, so that an object that an earlier release accepted can
/// still be updated.
pub(crate) fn without_preexisting(
    mut errors: Vec<FieldError>,
    preexisting: impl FnOnce() -> Vec<FieldError>,
) -> Vec<FieldError> {
    if !errors.is_empty() {
        let preexisting: HashSet<FieldError> = preexisting().into_iter().collect();
        errors.retain(|error| !preexisting.contains(error));
    }
    errors
}

/// Returns one error for each message of a rule.
pub(crate) fn check_text(
    path: &FieldPath,
    text: &str,
    rule: impl Fn(&str) -> Vec<String>,
) -> Vec<FieldError> {
    rule(text)
        .into_iter()
        .map(|message| FieldError::invalid(path.clone(), text, message))
        .collect()
}

/// The objects in a list.
pub(crate) fn objects(list: Option<&mut Value>) -> impl Iterator<Item = &mut Map<String, Value>> {
    list.and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// The object in a field, created if it is missing.
pub(crate) fn ensure_object<'a>(value: &'a mut Value, name: &str) -> &'a mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }

    let field = &mut value[name];
    if !field.is_object() {
        *field = Value::Object(Map::new());
    }

    match field {
        Value::Object(map) => map,
        _ => unreachable!("invariant: the field is an object"),
    }
}

/// Sets a field that is unset in Go's sense: missing, null or empty text.
pub(crate) fn set_default(map: &mut Map<String, Value>, name: &str, value: impl Into<Value>) {
    if is_unset(map.get(name)) {
        map.insert(name.to_string(), value.into());
    }
}

pub(crate) fn is_unset(value: Option<&Value>) -> bool {
    value.is_none_or(|v| v.is_null() || v == "")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_address(ip: &str) -> Vec<FieldError> {
        Field::of(&serde_json::json!({"ip": ip}), "ip").check_endpoint_address()
    }

    #[test]
    fn special_addresses_are_rejected_by_range() {
        for (address, expected) in [
            ("0.0.0.0", "may not be unspecified (0.0.0.0)"),
            ("127.0.0.1", "loopback range"),
            ("169.254.1.1", "link-local range"),
            ("224.0.0.5", "link-local multicast range"),
            ("fe80::1", "link-local range"),
            ("ff02::1", "link-local multicast range"),
            ("::1", "loopback range"),
        ] {
            let errors = check_address(address);
            assert_eq!(errors.len(), 1, "{errors:?}");
            assert!(errors[0].to_string().contains(expected), "{errors:?}");
        }

        assert!(check_address("192.168.1.23").is_empty());
        assert!(check_address("2001:db8::1").is_empty());
    }
}
