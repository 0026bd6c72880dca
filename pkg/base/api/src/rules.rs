//! Validation rules that several kinds share, with kube-apiserver's messages, and accessors for JSON objects.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::{Map, Value};

use crate::field::{FieldError, FieldPath};
use crate::names;
use crate::types::legacy;

/// Values of `protocol`, as error messages list them.
pub(crate) const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

/// Reads fields that may be missing. Their types are correct, because validation runs after the schema check.
pub trait Fields {
    fn text(&self, name: &str) -> &str;
    fn list(&self, name: &str) -> &[Value];
    /// 0 for a missing field, like Go's zero value.
    fn number(&self, name: &str) -> i64;
    fn flag(&self, name: &str) -> bool;
    /// Whether a field is present and not null.
    fn has(&self, name: &str) -> bool;
    /// The entries of a map of strings.
    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &str)>;
    /// The objects in a list.
    fn objects_mut(&mut self, name: &str) -> impl Iterator<Item = &mut Map<String, Value>>;
}

impl Fields for Value {
    fn text(&self, name: &str) -> &str {
        self[name].as_str().unwrap_or_default()
    }

    fn list(&self, name: &str) -> &[Value] {
        self[name].as_array().map(Vec::as_slice).unwrap_or_default()
    }

    fn number(&self, name: &str) -> i64 {
        self[name].as_i64().unwrap_or_default()
    }

    fn flag(&self, name: &str) -> bool {
        self[name] == true
    }

    fn has(&self, name: &str) -> bool {
        !self[name].is_null()
    }

    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &str)> {
        self[name]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| (key, value.as_str().unwrap_or_default()))
    }

    fn objects_mut(&mut self, name: &str) -> impl Iterator<Item = &mut Map<String, Value>> {
        objects(self.get_mut(name))
    }
}

/// A value of an object together with its path, for validation. Missing values are null.
#[derive(Debug, Clone)]
pub(crate) struct Field<'a> {
    pub(crate) path: FieldPath,
    pub(crate) value: &'a Value,
}

impl<'a> Field<'a> {
    /// A field at the top of an object.
    pub(crate) fn of(object: &'a Value, name: &str) -> Self {
        Self {
            path: FieldPath::new(name),
            value: &object[name],
        }
    }

    pub(crate) fn get(&self, name: &str) -> Self {
        Self {
            path: self.path.child(name),
            value: &self.value[name],
        }
    }

    /// Like [`Self::get`], for a field whose errors kube-apiserver reports below another path.
    pub(crate) fn get_below(&self, parent: &FieldPath, name: &str) -> Self {
        Self {
            path: parent.child(name),
            value: &self.value[name],
        }
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = Self> {
        self.value
            .as_array()
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(index, value)| Self {
                path: self.path.index(index),
                value,
            })
    }

    pub(crate) fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub(crate) fn number(&self) -> i64 {
        self.value.as_i64().unwrap_or_default()
    }

    pub(crate) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Whether the value is missing, or an empty text or list.
    pub(crate) fn is_empty(&self) -> bool {
        match self.value {
            Value::Array(items) => items.is_empty(),
            value => value.is_null() || value == "",
        }
    }

    pub(crate) fn invalid(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid(self.path.clone(), self.value.clone(), detail)
    }

    /// Like [`Self::invalid`], but reports a missing value as an empty string.
    pub(crate) fn invalid_text(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid(self.path.clone(), self.text(), detail)
    }

    /// Like [`Self::invalid`], where kube-apiserver reports an empty string in place of the value.
    pub(crate) fn invalid_without_value(&self, detail: &str) -> FieldError {
        FieldError::invalid(self.path.clone(), "", detail)
    }

    /// Like [`Self::invalid`], for a list that Go prints as JSON.
    pub(crate) fn invalid_json(&self, detail: &str) -> FieldError {
        FieldError::invalid_struct(self.path.clone(), self.value.to_string(), detail)
    }

    pub(crate) fn required(&self, detail: &str) -> FieldError {
        FieldError::required(self.path.clone(), detail)
    }

    pub(crate) fn forbidden(&self, detail: &str) -> FieldError {
        FieldError::forbidden(self.path.clone(), detail)
    }

    pub(crate) fn duplicate(&self) -> FieldError {
        FieldError::duplicate(self.path.clone(), self.value.clone())
    }

    /// An error for each item of a list that equals an earlier one.
    pub(crate) fn duplicates(&self) -> Vec<FieldError> {
        let mut seen = HashSet::new();
        self.items()
            .filter(|item| !seen.insert(item.value))
            .map(|item| item.duplicate())
            .collect()
    }

    pub(crate) fn check_count(&self, max: usize) -> Option<FieldError> {
        let count = self.value.as_array().map_or(0, Vec::len);
        if count <= max {
            return None;
        }
        Some(FieldError::too_many(self.path.clone(), count, max))
    }

    /// Applies a rule of [`names`] to the text.
    pub(crate) fn check(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        check_text(&self.path, self.text(), rule)
    }

    /// Like [`Self::check`], but accepts a missing or empty string.
    pub(crate) fn check_optional(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.text().is_empty() {
            Vec::new()
        } else {
            self.check(rule)
        }
    }

    /// Like [`Self::check`], but accepts a missing string. For Go's pointer fields, where an empty string is
    /// a value.
    pub(crate) fn check_if_set(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.is_set() {
            self.check(rule)
        } else {
            Vec::new()
        }
    }

    /// Like [`Self::check`], for a string that must not be empty.
    pub(crate) fn check_required(&self, rule: impl Fn(&str) -> Vec<String>) -> Vec<FieldError> {
        if self.text().is_empty() {
            vec![self.required("")]
        } else {
            self.check(rule)
        }
    }

    /// Requires a valid port number.
    pub(crate) fn check_port(&self) -> Option<FieldError> {
        let number = self.number();
        if (1..=65535).contains(&number) {
            return None;
        }

        let detail = "must be between 1 and 65535, inclusive";
        Some(FieldError::invalid(self.path.clone(), number, detail))
    }

    /// Requires one of the known strings.
    pub(crate) fn check_known(&self, known: &[&str]) -> Option<FieldError> {
        if self.text().is_empty() {
            return Some(self.required(""));
        }
        self.check_one_of(known)
    }

    /// Like [`Self::check_known`], but reports a missing value as an unsupported one.
    pub(crate) fn check_one_of(&self, known: &[&str]) -> Option<FieldError> {
        if known.contains(&self.text()) {
            return None;
        }
        Some(FieldError::not_supported(self.path.clone(), self.text(), known))
    }

    /// Requires one of the known strings, if the field is set.
    pub(crate) fn check_supported(&self, known: &[&str]) -> Option<FieldError> {
        if !self.is_set() {
            return None;
        }
        self.check_one_of(known)
    }

    /// `ValidateImmutableField`
    pub(crate) fn check_unchanged(&self, old: &Value) -> Option<FieldError> {
        if self.value == old {
            return None;
        }
        Some(self.invalid("field is immutable"))
    }

    /// `IsDomainPrefixedPath`
    pub(crate) fn check_domain_prefixed_path(&self) -> Vec<FieldError> {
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

    /// An address that identifies one endpoint from any host: not loopback, link-local or similar
    /// (`ValidateNonSpecialIP`).
    pub(crate) fn check_endpoint_address(&self) -> Vec<FieldError> {
        let value = self.text();
        let Some(address) = legacy::address(value) else {
            return vec![self.invalid("must be a valid IP address")];
        };

        let (link_local, link_local_multicast) = match address {
            IpAddr::V4(v4) => (v4.is_link_local(), v4.octets().starts_with(&[224, 0, 0])),
            IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] & 0xff0f == 0xff02),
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

    /// Like [`Self::check_endpoint_address`], but with the message that older kinds use for an invalid
    /// address.
    pub(crate) fn check_any_endpoint_address(&self) -> Vec<FieldError> {
        let malformed = self.check(names::ip_address);
        if malformed.is_empty() {
            self.check_endpoint_address()
        } else {
            malformed
        }
    }

    /// Labels, or a selector made of them.
    pub(crate) fn check_labels(&self) -> Vec<FieldError> {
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

    /// `ValidateLabelSelector` (k8s.io/apimachinery, pkg/apis/meta/v1/validation)
    pub(crate) fn check_label_selector(&self) -> Vec<FieldError> {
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

    /// `ValidateNonnegativeField`
    pub(crate) fn check_not_negative(&self) -> Option<FieldError> {
        if self.number() >= 0 {
            return None;
        }
        Some(self.invalid("must be greater than or equal to 0"))
    }

    /// A reference to an object of any kind: group, kind and name
    /// (`validateIngressTypedLocalObjectReference`).
    pub(crate) fn check_reference(&self) -> Vec<FieldError> {
        let mut errors = self.get("apiGroup").check_if_set(names::dns_subdomain);
        for field in ["kind", "name"] {
            errors.extend(self.get(field).check_required(names::path_segment));
        }
        errors
    }

    /// The addresses of a load balancer (`ValidateLoadBalancerStatus`).
    pub(crate) fn check_load_balancer(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for ingress in self.get("ingress").items() {
            errors.extend(ingress.get("ip").check_optional(names::ip_address));
            let hostname = ingress.get("hostname");
            errors.extend(hostname.check_optional(names::dns_subdomain));
            errors.extend(hostname.check_no_address());
        }

        errors
    }

    pub(crate) fn check_no_address(&self) -> Option<FieldError> {
        if self.text().parse::<IpAddr>().is_err() {
            return None;
        }
        Some(self.invalid("must be a DNS name, not an IP address"))
    }
}

/// Removes the errors that the stored object has too, so that an object that an earlier release accepted can
/// still be updated.
pub(crate) fn without_known(
    mut errors: Vec<FieldError>,
    known: impl FnOnce() -> Vec<FieldError>,
) -> Vec<FieldError> {
    if !errors.is_empty() {
        let known: HashSet<String> = known().iter().map(ToString::to_string).collect();
        errors.retain(|error| !known.contains(&error.to_string()));
    }
    errors
}

/// One error for each message of a rule.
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
pub(crate) fn object_in<'a>(value: &'a mut Value, name: &str) -> &'a mut Map<String, Value> {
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

    #[test]
    fn special_addresses_are_rejected_by_range() {
        let check = |ip: &str| Field::of(&serde_json::json!({"ip": ip}), "ip").check_endpoint_address();
        for (address, words) in [
            ("0.0.0.0", "may not be unspecified (0.0.0.0)"),
            ("127.0.0.1", "loopback range"),
            ("169.254.1.1", "link-local range"),
            ("224.0.0.5", "link-local multicast range"),
            ("fe80::1", "link-local range"),
            ("ff02::1", "link-local multicast range"),
            ("::1", "loopback range"),
        ] {
            let errors = check(address);
            assert!(
                errors.len() == 1 && errors[0].to_string().contains(words),
                "{errors:?}"
            );
        }
        assert!(check("192.168.1.23").is_empty() && check("2001:db8::1").is_empty());
    }
}
