//! Validates `clusterIP`, `clusterIPs`, `ipFamilies` and `ipFamilyPolicy` of a Service, which depend on each
//! other.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::Value;

use super::{is_external_name, is_headless};
use crate::field::FieldError;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// Follows kube-apiserver's `ValidateServiceClusterIPsRelatedFields`. The allocator checks whether the
/// cluster has the families.
pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    // An ExternalName Service has none of these fields, which the rules for its type ensure.
    if is_external_name(spec.value) {
        return Vec::new();
    }

    let mut errors = Vec::new();
    let cluster_ip = spec.value.text("clusterIP");
    let ips = spec.get("clusterIPs");
    let list = spec.value.list("clusterIPs");
    match (cluster_ip, list.first()) {
        ("", None) => {}
        ("", Some(_)) => errors.push(ips.invalid("must be empty when `clusterIP` is not specified")),
        (_, None) => errors.push(ips.required("")),
        (cluster_ip, Some(first)) if cluster_ip != first => {
            errors.push(ips.invalid("first value must match `clusterIP`"));
        }
        _ => {}
    }

    let families = spec.get("ipFamilies");
    let mut seen = HashSet::new();
    for family in families.items() {
        errors.extend(family.check_optional_one_of(&["IPv4", "IPv6"]));
        if !seen.insert(family.text()) {
            errors.push(family.duplicate());
        }
    }

    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    errors.extend(spec.get("ipFamilyPolicy").check_optional_one_of(&policies));

    let malformed = validate_addresses(&ips);
    let is_malformed = !malformed.is_empty();
    errors.extend(malformed);
    if list.len() > 2 {
        errors.push(ips.invalid("may only hold up to 2 values"));
    }

    // Errors about families would be misleading in these cases.
    if is_malformed || is_headless(spec.value) {
        return errors;
    }

    if list.len() > 1 && list.iter().filter(|ip| is_v6(ip)).count() != 1 {
        errors.push(ips.invalid("may specify no more than one IP for each IP family"));
    }

    for (index, (ip, family)) in ips.items().zip(families.items()).enumerate() {
        let expects_v6 = family.text() == "IPv6";
        if is_v6(ip.value) != expects_v6 {
            let expected = if expects_v6 { "IPv6" } else { "IPv4" };
            let detail = format!("expected an {expected} value as indicated by `ipFamilies[{index}]`");
            errors.push(ip.invalid(detail));
        }
    }

    errors
}

fn validate_addresses(ips: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (index, ip) in ips.items().enumerate() {
        if index != 0 || ip.text() != "None" {
            errors.extend(ip.check(names::ip_address));
        } else if ips.items().count() > 1 {
            errors.push(ips.invalid("'None' must be the first and only value"));
        }
    }

    errors
}

/// Rejects a change of the first address or family (`validateUpgradeDowngradeClusterIPs`,
/// `validateUpgradeDowngradeIPFamilies`).
pub(super) fn validate_change(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let is_external = is_external_name(spec.value) || is_external_name(old);
    let headless = is_headless(spec.value);
    let was_headless = is_headless(old);
    if is_external || (headless && was_headless) {
        return Vec::new();
    }

    let mut errors = validate_list_change(spec, old, "clusterIPs", "clusterIP");
    if headless == was_headless {
        errors.extend(validate_list_change(spec, old, "ipFamilies", "ipFamily"));
    }

    errors
}

fn validate_list_change(spec: &Field<'_>, old: &Value, name: &str, singular: &str) -> Vec<FieldError> {
    let field = spec.get(name);
    let new = spec.value.list(name);
    let old = old.list(name);
    if new.is_empty() && !old.is_empty() {
        let detail = format!("primary {singular} can not be unset");
        return vec![FieldError::invalid(
            field.path.index(0),
            field.value.clone(),
            detail,
        )];
    }

    // When an address is added or released, only the first one is compared.
    let compared = if new.len() == old.len() { new.len() } else { 1 };
    let mut errors = Vec::new();
    for (index, (new, old)) in new.iter().zip(old).take(compared).enumerate() {
        if new != old {
            let detail = "may not change once set";
            errors.push(FieldError::invalid(
                field.path.index(index),
                field.value.clone(),
                detail,
            ));
        }
    }

    let policy = spec.get("ipFamilyPolicy");
    if new.len() == 1 && old.len() > 1 && policy.text() != "SingleStack" {
        let detail = format!("must be set to 'SingleStack' when releasing the secondary {singular}");
        errors.push(policy.invalid(detail));
    }

    errors
}

fn is_v6(ip: &Value) -> bool {
    ip.as_str()
        .and_then(|ip| ip.parse().ok())
        .is_some_and(|ip: IpAddr| ip.is_ipv6())
}
