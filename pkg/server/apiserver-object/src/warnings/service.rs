//! Warnings about Services (kubernetes, pkg/api/service/warnings.go), except those about addresses.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::meta::annotation;

const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const MODE: &str = "service.kubernetes.io/topology-mode";

pub(super) fn of_service(service: &Value, _is_new: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    if annotation(service, HINTS).is_some() {
        warnings.push(format!(
            "annotation {HINTS} is deprecated, please use {MODE} instead"
        ));
    }

    let spec = &service["spec"];
    let is_headless = spec["type"] == "ClusterIP" && spec["clusterIP"] == "None";
    let is_external_name = spec["type"] == "ExternalName";
    let has_external_ips = !spec.list("externalIPs").is_empty();

    if is_headless && !spec.text("loadBalancerIP").is_empty() {
        warnings.push("spec.loadBalancerIP is ignored for headless services".to_string());
    }
    if is_headless && has_external_ips {
        warnings.push("spec.externalIPs is ignored for headless services".to_string());
    }
    if is_headless && spec["sessionAffinity"] == "ClientIP" {
        warnings.push("spec.SessionAffinity is ignored for headless services".to_string());
    }

    if has_external_ips && !is_headless && !is_external_name {
        warnings.push(
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters".to_string(),
        );
    }
    if has_external_ips && is_external_name {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_string());
    }
    if !is_external_name && !spec.text("externalName").is_empty() {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_string());
    }
    if spec["trafficDistribution"] == "PreferClose" {
        warnings.push(
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"".to_string(),
        );
    }

    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ignored_and_deprecated_fields_are_reported() {
        let ips = json!(["192.0.2.1"]);
        for (spec, part) in [
            (
                json!({"type": "ClusterIP", "externalIPs": ips}),
                "externalIPs is deprecated",
            ),
            (
                json!({"type": "ClusterIP", "clusterIP": "None", "externalIPs": ips}),
                "for headless",
            ),
            (
                json!({"type": "ClusterIP", "clusterIP": "None", "sessionAffinity": "ClientIP"}),
                "for headless",
            ),
            (
                json!({"type": "ExternalName", "externalName": "a", "externalIPs": ips}),
                "externalIPs is ignored",
            ),
            (
                json!({"type": "NodePort", "externalName": "a"}),
                "externalName is ignored",
            ),
            (
                json!({"trafficDistribution": "PreferClose"}),
                "use \"PreferSameZone\"",
            ),
        ] {
            let warnings = of_service(&json!({"spec": spec}), true);

            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert!(warnings[0].contains(part), "{warnings:?}");
        }
    }
}
