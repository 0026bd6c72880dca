//! Names and DNS settings of pods.

use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// The limit of libc's resolver.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
/// The limit of the kernel (`HOST_NAME_MAX`).
const HOSTNAME_BYTES_MAX: usize = 64;

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let policies = ["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];
    let mut errors: Vec<FieldError> = spec
        .get("dnsPolicy")
        .check_required_one_of(&policies)
        .into_iter()
        .collect();
    errors.extend(validate_dns_config(spec));
    errors.extend(spec.get("hostname").check_optional(names::dns_label));
    errors.extend(spec.get("subdomain").check_optional(names::dns_label));
    errors.extend(validate_hostname_override(spec));

    for alias in spec.get("hostAliases").items() {
        errors.extend(alias.get("ip").check(names::ip_address));
        let names = alias.get("hostnames");
        errors.extend(names.items().flat_map(|name| name.check(names::dns_subdomain)));
    }

    errors
}

fn validate_hostname_override(spec: &Field<'_>) -> Vec<FieldError> {
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return Vec::new();
    }

    let mut errors = Vec::new();
    for other in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.value.flag(other) {
            errors.push(name.forbidden(&format!("may not be specified when {other} is true")));
        }
    }

    if name.text().len() > HOSTNAME_BYTES_MAX {
        errors.push(FieldError::too_long(name.path.clone(), HOSTNAME_BYTES_MAX));
    }
    errors.extend(name.check(names::dns_subdomain));
    errors
}

fn validate_dns_config(spec: &Field<'_>) -> Vec<FieldError> {
    let config = spec.get("dnsConfig");
    let is_required = spec.value.text("dnsPolicy") == "None";
    let servers = config.get("nameservers");
    let searches = config.get("searches");
    if is_required && !config.is_set() {
        return vec![config.required("must provide `dnsConfig` when `dnsPolicy` is None")];
    }
    if is_required && servers.is_empty() {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        return vec![servers.required(detail)];
    }

    let mut errors = Vec::new();
    if servers.items().count() > NAMESERVERS_MAX {
        errors.push(servers.invalid_json(&format!("must not have more than {NAMESERVERS_MAX} nameservers")));
    }
    if searches.items().count() > SEARCHES_MAX {
        errors.push(searches.invalid_json(&format!("must not have more than {SEARCHES_MAX} search paths")));
    }

    errors.extend(servers.items().flat_map(|server| server.check(names::ip_address)));
    for search in searches.items().filter(|search| search.text() != ".") {
        // A trailing dot marks a fully qualified name, and some domains contain underscores.
        let text = search.text().strip_suffix('.').unwrap_or(search.text());
        errors.extend(search.check(|_| names::dns_subdomain(&text.replace('_', "x"))));
    }

    for option in config.get("options").items() {
        if option.value.text("name").is_empty() {
            errors.push(option.required("must not be empty"));
        }
    }

    errors
}
