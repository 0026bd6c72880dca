//! Sets defaults for the address families of a Service (`ipFamilyPolicy` and `ipFamilies`) and checks them,
//! as kube-apiserver does (pkg/registry/core/service/storage/alloc.go).

use serde_json::{Value, json};
use svcnet_model::types::legacy;
use svcnet_model::{FieldError, FieldPath};

use super::fields::{FamilyPolicy, HEADLESS, ServiceFields};
use crate::family::Family;

/// Sets policy and families of a Service that is not an ExternalName. `configured` are the cluster's
/// families, the default one first.
pub(super) fn resolve(
    new: &mut ServiceFields,
    old: Option<&ServiceFields>,
    configured: &[Family],
) -> Result<(), Vec<FieldError>> {
    let policy = new.policy.unwrap_or_else(|| default_policy(new, old));
    new.policy = Some(policy);

    let mut errors = Vec::new();
    if let Some(old) = old {
        release_secondary(new, old, policy, &mut errors);
    }
    check_policy(new, policy, &mut errors);
    infer_from_addresses(new, configured, &mut errors);
    if !errors.is_empty() {
        return Err(errors);
    }

    let default = configured.first().copied().unwrap_or(Family::V4);
    let is_dual = policy != FamilyPolicy::Single;
    let may_be_external = new.is_headless() && !new.has_selector;
    if !may_be_external {
        check_cluster(new, policy, configured)?;
    }

    if new.families.is_empty() {
        new.families.push(default);
    }

    // Without a selector the endpoints may be outside the cluster, and have both families even if it has only
    // one.
    if is_dual
        && (may_be_external || configured.len() == 2)
        && let [only] = new.families[..]
    {
        new.families.push(only.other());
    }

    Ok(())
}

/// Whether a `PreferDualStack` Service is unchanged. Such a Service keeps its families, even if the cluster's
/// families have changed.
pub(super) fn is_unchanged_prefer_dual(new: &ServiceFields, old: &ServiceFields) -> bool {
    new.policy == Some(FamilyPolicy::Prefer)
        && new.policy == old.policy
        && new.type_ == old.type_
        && new.cluster_ips == old.cluster_ips
        && new.families == old.families
}

/// Whether addresses and families parse and match. If not, validation has a better error message.
pub(super) fn is_well_formed(new: &ServiceFields) -> bool {
    let ips = &new.cluster_ips;
    if new.cluster_ip != ips.first().map(String::as_str).unwrap_or_default() {
        return false;
    }
    if ips.len() > 2 || new.families.len() > 2 || matches!(new.families[..], [a, b] if a == b) {
        return false;
    }

    if ips.iter().any(|ip| ip == HEADLESS) {
        return ips.len() == 1;
    }

    let parsed: Vec<Option<Family>> = ips.iter().map(|ip| legacy::address(ip).map(Family::of)).collect();
    if parsed.contains(&None) || matches!(parsed[..], [a, b] if a == b) {
        return false;
    }

    parsed
        .iter()
        .zip(&new.families)
        .all(|(ip, family)| *ip == Some(*family))
}

fn default_policy(new: &ServiceFields, old: Option<&ServiceFields>) -> FamilyPolicy {
    if let Some(policy) = old.and_then(|old| old.policy) {
        policy
    } else if new.is_headless() && !new.has_selector {
        FamilyPolicy::Require
    } else {
        FamilyPolicy::Single
    }
}

fn release_secondary(
    new: &mut ServiceFields,
    old: &ServiceFields,
    policy: FamilyPolicy,
    errors: &mut Vec<FieldError>,
) {
    if policy == FamilyPolicy::Single {
        // If the lists are unchanged, the policy change alone removes the second entries. The first address
        // never changes.
        if new.cluster_ips == old.cluster_ips {
            new.cluster_ips.truncate(1);
        }
        if new.families == old.families {
            new.families.truncate(1);
        }
        return;
    }

    if old.cluster_ips.len() == 2 && new.cluster_ips.len() == 1 {
        let message = "must be 'SingleStack' to release the secondary cluster IP";
        errors.push(policy_error(policy, message));
    }
    if old.families.len() == 2 && new.families.len() == 1 {
        let message = "must be 'SingleStack' to release the secondary IP family";
        errors.push(policy_error(policy, message));
    }
}

fn check_policy(new: &ServiceFields, policy: FamilyPolicy, errors: &mut Vec<FieldError>) {
    if policy != FamilyPolicy::Single {
        return;
    }

    if new.cluster_ips.len() == 2 {
        let message =
            "must be 'RequireDualStack' or 'PreferDualStack' when multiple cluster IPs are specified";
        errors.push(policy_error(policy, message));
    }
    if new.families.len() == 2 {
        let message =
            "must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified";
        errors.push(policy_error(policy, message));
    }
}

fn infer_from_addresses(new: &mut ServiceFields, configured: &[Family], errors: &mut Vec<FieldError>) {
    for (index, text) in new.cluster_ips.iter().enumerate().skip(new.families.len()) {
        let Some(address) = legacy::address(text) else {
            break;
        };
        let family = Family::of(address);
        if configured.contains(&family) {
            new.families.push(family);
        } else {
            let path = FieldPath::new("spec").child("clusterIPs").index(index);
            let message = format!("{} is not configured on this cluster", family.as_str());
            errors.push(FieldError::invalid(path, json!(new.cluster_ips), message));
        }
    }
}

fn check_cluster(
    new: &ServiceFields,
    policy: FamilyPolicy,
    configured: &[Family],
) -> Result<(), Vec<FieldError>> {
    let mut errors = Vec::new();
    if policy == FamilyPolicy::Require && configured.len() < 2 {
        errors.push(policy_error(
            policy,
            "this cluster is not configured for dual-stack services",
        ));
    }

    for (index, family) in new.families.iter().enumerate() {
        if !configured.contains(family) {
            let path = FieldPath::new("spec").child("ipFamilies").index(index);
            errors.push(FieldError::invalid(
                path,
                family.as_str(),
                "not configured on this cluster",
            ));
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

fn policy_error(policy: FamilyPolicy, message: impl Into<String>) -> FieldError {
    let path = FieldPath::new("spec").child("ipFamilyPolicy");
    FieldError::invalid(path, Value::from(policy.as_str()), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: &[Family] = &[Family::V4];
    const DUAL: &[Family] = &[Family::V4, Family::V6];

    fn fields(spec: Value) -> ServiceFields {
        let mut fields = ServiceFields::read(&json!({"spec": spec})).unwrap();
        if fields.cluster_ip.is_empty()
            && let Some(first) = fields.cluster_ips.first()
        {
            fields.cluster_ip = first.clone();
        }
        fields
    }

    #[derive(Debug, PartialEq)]
    struct Resolved {
        policy: FamilyPolicy,
        families: Vec<Family>,
    }

    fn resolved(policy: FamilyPolicy, families: &[Family]) -> Resolved {
        Resolved {
            policy,
            families: families.to_vec(),
        }
    }

    fn try_resolve(spec: Value, configured: &[Family]) -> Result<Resolved, Vec<FieldError>> {
        let mut new = fields(spec);
        assert!(is_well_formed(&new), "{new:?}");

        resolve(&mut new, None, configured)?;
        Ok(resolved(new.policy.unwrap(), &new.families))
    }

    fn resolve_spec(spec: Value, configured: &[Family]) -> Resolved {
        try_resolve(spec, configured).unwrap()
    }

    /// The message of the only error.
    fn refusal(spec: Value, configured: &[Family]) -> String {
        let errors = try_resolve(spec, configured).unwrap_err();
        assert_eq!(errors.len(), 1, "{errors:?}");
        errors[0].to_string()
    }

    #[test]
    fn missing_fields_get_defaults() {
        let single = resolved(FamilyPolicy::Single, V4);
        assert_eq!(resolve_spec(json!({}), V4), single);
        assert_eq!(resolve_spec(json!({}), DUAL), single);
        assert_eq!(
            resolve_spec(json!({"clusterIPs": ["fd00::1"]}), DUAL),
            resolved(FamilyPolicy::Single, &[Family::V6])
        );

        let prefer = json!({"ipFamilyPolicy": "PreferDualStack"});
        assert_eq!(
            resolve_spec(prefer.clone(), V4),
            resolved(FamilyPolicy::Prefer, V4)
        );
        assert_eq!(resolve_spec(prefer, DUAL), resolved(FamilyPolicy::Prefer, DUAL));

        let ipv6_first = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]});
        assert_eq!(
            resolve_spec(ipv6_first, DUAL),
            resolved(FamilyPolicy::Require, &[Family::V6, Family::V4])
        );
    }

    #[test]
    fn headless_services_without_a_selector_have_both_families() {
        let none = json!({"clusterIPs": ["None"]});
        assert_eq!(resolve_spec(none, V4), resolved(FamilyPolicy::Require, DUAL));

        let single = json!({"clusterIPs": ["None"], "ipFamilyPolicy": "SingleStack"});
        assert_eq!(resolve_spec(single, V4), resolved(FamilyPolicy::Single, V4));

        let with_selector = json!({"clusterIPs": ["None"], "selector": {"a": "b"}});
        assert_eq!(
            resolve_spec(with_selector, V4),
            resolved(FamilyPolicy::Single, V4)
        );
    }

    #[test]
    fn invalid_requests_get_the_errors_of_kubernetes() {
        let require = json!({"ipFamilyPolicy": "RequireDualStack"});
        assert_eq!(
            refusal(require, V4),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for \
             dual-stack services"
        );
        assert_eq!(
            refusal(json!({"ipFamilies": ["IPv6"]}), V4),
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster"
        );
        assert_eq!(
            refusal(json!({"clusterIPs": ["fd00::1"]}), V4),
            "spec.clusterIPs[0]: Invalid value: []string{\"fd00::1\"}: IPv6 is not configured on this \
             cluster"
        );
        assert_eq!(
            refusal(json!({"ipFamilies": ["IPv4", "IPv6"]}), DUAL),
            "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or \
             'PreferDualStack' when multiple IP families are specified"
        );
    }

    fn dual_stack(policy: &str) -> Value {
        json!({
            "ipFamilyPolicy": policy,
            "ipFamilies": ["IPv4", "IPv6"],
            "clusterIPs": ["10.0.0.1", "fd00::1"],
        })
    }

    #[test]
    fn the_second_family_is_removed_only_on_request() {
        let old = fields(dual_stack("RequireDualStack"));
        let mut new = fields(dual_stack("SingleStack"));

        resolve(&mut new, Some(&old), DUAL).unwrap();
        assert_eq!(new.cluster_ips, ["10.0.0.1"]);
        assert_eq!(new.families, V4);

        let mut new = fields(
            json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4"], "clusterIPs": ["10.0.0.1"]}),
        );

        let errors = resolve(&mut new, Some(&old), DUAL).unwrap_err();
        assert_eq!(
            errors[0].to_string(),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' to release \
             the secondary cluster IP"
        );
        assert_eq!(errors.len(), 2);
    }

    #[test]
    fn mismatched_fields_are_not_plausible() {
        for spec in [
            json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.2"]}),
            json!({"clusterIPs": ["x"]}),
            json!({"clusterIPs": ["10.0.0.1", "10.0.0.2"]}),
            json!({"clusterIPs": ["None", "10.0.0.2"]}),
            json!({"clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv6"]}),
            json!({"ipFamilies": ["IPv6", "IPv6"]}),
        ] {
            assert!(!is_well_formed(&fields(spec.clone())), "{spec}");
        }
    }
}
