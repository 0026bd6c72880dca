//! Warnings about a written object (`Warning` headers): those of Kubernetes' strategies (WarningsOnCreate,
//! WarningsOnUpdate), and svcnet's own about fields that have no effect.

mod address;
#[cfg(test)]
mod coverage_tests;
mod fields;
mod metallb;
mod node_labels;
mod pod;
mod secret;
mod service;
mod storage;

use std::cell::LazyCell;
use std::collections::HashSet;
use std::sync::LazyLock;

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::meta::annotation;
use svcnet_api::{Fields as _, Kind};

use self::metallb::{of_metallb, of_peer, of_pool};
use self::pod::of_pod;
use self::secret::of_secret;
use self::service::of_service;
use super::projection::{self, Projection};
use crate::Subresource;

/// Finalizers that need no domain.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];
/// Labels of objects that controllers write.
const MANAGED_BY: [(&str, &str); 3] = [
    (
        "endpointslice.kubernetes.io/managed-by",
        "endpointslice-controller.k8s.io",
    ),
    (
        "endpointslice.kubernetes.io/managed-by",
        "endpointslicemirroring-controller.k8s.io",
    ),
    ("endpoints.kubernetes.io/managed-by", "endpoint-controller"),
];
/// kube-apiserver's limit on the total length of a response's warnings, in characters.
const TOTAL_CHARS_MAX: usize = 4096;
/// kube-apiserver's limit on each warning, applied if the total is too long.
const WARNING_CHARS_MAX: usize = 256;

/// The fields that the warnings about a status read.
static STATUS_FIELDS: LazyLock<Projection> =
    LazyLock::new(|| Projection::of_paths(fields::status_paths().chain(["metadata.labels"])));

/// Returns the warnings about an object as a whole.
type Rule = fn(object: &Value, is_new: bool) -> Vec<String>;

fn rule(kind: &Kind) -> Option<Rule> {
    Some(match (kind.group, kind.plural) {
        ("", "persistentvolumeclaims") => storage::of_claim,
        ("", "persistentvolumes") => storage::of_volume,
        ("", "pods") => of_pod,
        ("", "resourcequotas") => of_quota,
        ("", "secrets") => of_secret,
        ("", "services") => of_service,
        ("discovery.k8s.io", "endpointslices") => of_endpoint_slice,
        ("networking.k8s.io", "ingresses") => of_ingress,
        ("storage.k8s.io", "csidrivers") => of_csi_driver,
        ("storage.k8s.io", "csistoragecapacities") => storage::of_capacity,
        ("storage.k8s.io", "storageclasses") => storage::of_class,
        ("metallb.io", "ipaddresspools") => of_pool,
        ("metallb.io", "bgppeers") => of_peer,
        ("metallb.io", "l2advertisements" | "bgpadvertisements" | "communities") => of_metallb,
        _ => return None,
    })
}

/// The warnings after a write of an object or a subresource. A new object has no `before`.
pub fn of(kind: &Kind, subresource: &Subresource, before: Option<&Bytes>, written: &Bytes) -> Vec<String> {
    let is_main_resource = subresource.is_none();
    let rule = if is_main_resource { rule(kind) } else { None };
    let is_custom = is_main_resource && kind.is_custom();
    let mut rows = fields::rows(kind, subresource).peekable();
    if rule.is_none() && !is_custom && rows.peek().is_none() {
        return Vec::new();
    }

    let decoded = if is_main_resource {
        projection::without_managed_fields(written)
    } else {
        STATUS_FIELDS.decode(written)
    };
    let Ok(object) = decoded else {
        return Vec::new();
    };

    // Controllers write canonical addresses.
    let labels = &object["metadata"]["labels"];
    if MANAGED_BY
        .iter()
        .any(|(label, controller)| labels[*label] == *controller)
    {
        return Vec::new();
    }

    let mut warnings = if is_custom {
        finalizers(&object)
    } else {
        Vec::new()
    };
    if let Some(rule) = rule {
        warnings.extend(rule(&object, before.is_none()));
    }

    // The previous object is parsed only if a row needs it.
    let before = LazyCell::new(|| {
        let stored = before?;
        projection::without_managed_fields(stored).ok()
    });
    for row in rows {
        if fields::is_triggered(row, &before, &object) {
            warnings.extend(fields::warnings(row, &object));
        }
    }

    warnings
}

/// The warnings that fit into a response, without duplicates.
pub fn bounded(warnings: &[String]) -> Vec<String> {
    let mut seen = HashSet::new();
    let mut kept = Vec::new();
    for warning in warnings {
        if seen.insert(warning) {
            kept.push(warning.clone());
        }
    }

    let total: usize = kept.iter().map(|warning| warning.chars().count()).sum();
    if total <= TOTAL_CHARS_MAX {
        return kept;
    }

    let mut total = 0;
    let mut fitting = 0;
    for warning in &mut kept {
        *warning = warning.chars().take(WARNING_CHARS_MAX).collect();
        total += warning.chars().count();
        if total <= TOTAL_CHARS_MAX {
            fitting += 1;
        }
    }

    let all = kept.len();
    kept.truncate(fitting);
    if fitting < all {
        kept.push(format!("{} more warnings are not shown", all - fitting));
    }
    kept
}

/// Kubernetes accepts finalizers of custom resources without a domain, but advises against them
/// (apiextensions-apiserver, pkg/registry/customresource/strategy.go).
fn finalizers(object: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in object["metadata"]
        .list("finalizers")
        .iter()
        .filter_map(Value::as_str)
    {
        if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
            warnings.push(format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name including a path \
                 (/) to avoid accidental conflicts with other finalizer writers"
            ));
        }
    }
    warnings
}

/// kubernetes, pkg/registry/core/resourcequota/strategy.go
fn of_quota(quota: &Value, is_new: bool) -> Vec<String> {
    if !is_new {
        return Vec::new();
    }

    let hard = svcnet_api::quota::listed(&quota["spec"], "hard");
    let mut warnings = Vec::new();
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let mut request = hard.get_key_value(&format!("requests.{resource}"));
        if request.is_none() && matches!(resource, "cpu" | "memory") {
            request = hard.get_key_value(resource);
        }
        if let Some((name, request)) = request
            && let Some(limit) = hard.get(&format!("limits.{resource}"))
            && request.exceeds(*limit)
        {
            warnings.push(format!(
                "ResourceQuota {name} ({request}) should be less than limits.{resource} ({limit})"
            ));
        }
    }
    warnings
}

/// kubernetes, pkg/registry/storage/csidriver/strategy.go
fn of_csi_driver(driver: &Value, _is_new: bool) -> Vec<String> {
    let spec = &driver["spec"];
    if spec.list("tokenRequests").is_empty() || spec.has("serviceAccountTokenInSecrets") {
        return Vec::new();
    }

    let warning = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true \
                   to prevent possible logging of tokens in volume attributes";
    vec![warning.to_string()]
}

/// kubernetes, pkg/registry/discovery/endpointslice/strategy.go
fn of_endpoint_slice(slice: &Value, is_new: bool) -> Vec<String> {
    if !is_new || slice.text("addressType") != "FQDN" {
        return Vec::new();
    }
    vec!["spec.addressType: FQDN endpoints are deprecated".to_string()]
}

/// kubernetes, pkg/registry/networking/ingress/strategy.go
fn of_ingress(ingress: &Value, is_new: bool) -> Vec<String> {
    const CLASS: &str = "kubernetes.io/ingress.class";
    let has_class = ingress.pointer("/spec/ingressClassName").is_some();
    if !is_new || has_class || annotation(ingress, CLASS).is_none() {
        return Vec::new();
    }

    vec![format!(
        "annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
    )]
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry;

    use super::*;

    fn warnings_of(version: &str, kind: &str, object: &Value, is_new: bool) -> Vec<String> {
        let kind = registry::by_kind(version, kind).unwrap();
        let empty = Bytes::from_static(b"{}");
        let before = if is_new { None } else { Some(&empty) };
        of(kind, &Subresource::None, before, &object.to_string().into())
    }

    #[test]
    fn services_get_the_warnings_of_kubernetes() {
        let service = json!({
            "metadata": {"annotations": {"service.kubernetes.io/topology-aware-hints": "auto"}},
            "spec": {
                "clusterIPs": ["10.0.0.1", "2001:db8:0:0::2"],
                "externalIPs": ["::ffff:1.2.3.4", "010.0.0.1"],
                "loadBalancerIP": "2001:DB8::3",
                "loadBalancerSourceRanges": ["192.12.2.8/24", " 10.0.0.0/8 ", "fd00:0::/64"],
            },
        });

        assert_eq!(
            warnings_of("v1", "Service", &service, false),
            [
                "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
                 service.kubernetes.io/topology-mode instead",
                "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
                "spec.clusterIPs[1]: IPv6 address \"2001:db8:0:0::2\" should be in RFC 5952 canonical format \
                 (\"2001:db8::2\")",
                "spec.externalIPs[0]: non-standard IP address \"::ffff:1.2.3.4\" will be considered invalid \
                 in a future Kubernetes release: use \"1.2.3.4\"",
                "spec.externalIPs[1]: non-standard IP address \"010.0.0.1\" will be considered invalid in a \
                 future Kubernetes release: use \"10.0.0.1\"",
                "spec.loadBalancerIP: IPv6 address \"2001:DB8::3\" should be in RFC 5952 canonical format \
                 (\"2001:db8::3\")",
                "spec.loadBalancerSourceRanges[0]: CIDR value \"192.12.2.8/24\" is ambiguous in this context \
                 (should be \"192.12.2.0/24\" or \"192.12.2.8/32\"?)",
                "spec.loadBalancerSourceRanges[2]: IPv6 CIDR value \"fd00:0::/64\" should be in RFC 5952 \
                 canonical format (\"fd00::/64\")",
            ]
        );

        let mode = json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}}});
        assert!(warnings_of("v1", "Service", &mode, true).is_empty());

        let plain = json!({"metadata": {}, "spec": {"clusterIPs": ["None"], "loadBalancerIP": "10.0.0.1"}});
        assert!(warnings_of("v1", "Service", &plain, true).is_empty());
    }

    fn ingress_warnings(object: &Value, is_new: bool) -> Vec<String> {
        warnings_of("networking.k8s.io/v1", "Ingress", object, is_new)
    }

    #[test]
    fn ingresses_get_warnings_only_when_created() {
        let annotations = json!({"kubernetes.io/ingress.class": "x"});
        let old = json!({"metadata": {"annotations": annotations}, "spec": {}});
        let both = json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": "x"}});
        assert_eq!(
            ingress_warnings(&old, true),
            [
                "annotation \"kubernetes.io/ingress.class\" is deprecated, please use \
                 'spec.ingressClassName' instead"
            ]
        );
        assert!(ingress_warnings(&old, false).is_empty());
        assert!(ingress_warnings(&both, true).is_empty());
    }

    #[test]
    fn finalizers_of_custom_resources_should_have_a_domain() {
        let object = json!({
            "metadata": {"namespace": "metallb-system", "finalizers": ["foo", "orphan", "example.com/x"]},
        });
        let warnings = warnings_of("metallb.io/v1beta1", "IPAddressPool", &object, false);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(
            warnings[0].starts_with("metadata.finalizers: \"foo\": prefer a domain-qualified"),
            "{warnings:?}"
        );
        assert!(warnings_of("v1", "ConfigMap", &object, true).is_empty());
    }

    const NOT_STANDARD: &str = "non-standard IP address \"010.0.0.1\" will be considered invalid in a future \
        Kubernetes release: use \"10.0.0.1\"";

    fn endpoints_warnings(object: &Value) -> Vec<String> {
        warnings_of("v1", "Endpoints", object, true)
    }

    fn slice_warnings(object: &Value) -> Vec<String> {
        warnings_of("discovery.k8s.io/v1", "EndpointSlice", object, true)
    }

    #[test]
    fn addresses_are_checked_in_all_kinds() {
        let block = json!({"ipBlock": {"cidr": "10.0.0.0/08", "except": ["10.0.0.0/16", "10.1.0.1/16"]}});
        let policy = json!({
            "metadata": {},
            "spec": {"ingress": [{"from": [{"podSelector": {}}, block]}], "egress": [{"to": [block]}]},
        });
        let cidr = "non-standard CIDR value \"10.0.0.0/08\" will be considered invalid in a future \
                    Kubernetes release: use \"10.0.0.0/8\"";
        let except = "CIDR value \"10.1.0.1/16\" is ambiguous in this context (should be \"10.1.0.0/16\" or \
                      \"10.1.0.1/32\"?)";

        assert_eq!(
            warnings_of("networking.k8s.io/v1", "NetworkPolicy", &policy, false),
            [
                format!("spec.ingress[0].from[1].ipBlock.cidr: {cidr}"),
                format!("spec.ingress[0].from[1].ipBlock.except[1]: {except}"),
                format!("spec.egress[0].to[0].ipBlock.cidr: {cidr}"),
                format!("spec.egress[0].to[0].ipBlock.except[1]: {except}"),
            ]
        );

        let mut slice =
            json!({"metadata": {}, "addressType": "IPv4", "endpoints": [{"addresses": ["010.0.0.1"]}]});
        assert_eq!(
            slice_warnings(&slice),
            [format!("endpoints[0].addresses[0]: {NOT_STANDARD}")]
        );

        slice["metadata"]["labels"] =
            json!({"endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
        assert!(slice_warnings(&slice).is_empty());

        let names = json!({"metadata": {}, "addressType": "FQDN"});
        assert_eq!(
            slice_warnings(&names),
            ["spec.addressType: FQDN endpoints are deprecated"]
        );

        let mut endpoints =
            json!({"metadata": {}, "subsets": [{"notReadyAddresses": [{"ip": "010.0.0.1"}]}]});
        assert_eq!(
            endpoints_warnings(&endpoints),
            [format!("subsets[0].notReadyAddresses[0].ip: {NOT_STANDARD}")]
        );

        endpoints["metadata"]["labels"] =
            json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"});
        assert!(endpoints_warnings(&endpoints).is_empty());

        let node = json!({"metadata": {}, "spec": {"externalID": "x", "podCIDRs": ["10.0.0.0/08"]}});
        assert_eq!(
            warnings_of("v1", "Node", &node, true),
            [
                "spec.externalID: this field is deprecated, and is unused by Kubernetes",
                &format!("spec.podCIDRs[0]: {cidr}"),
            ]
        );
    }

    fn status_warnings(kind: &str, object: Value) -> Vec<String> {
        let kind = registry::by_kind("v1", kind).unwrap();
        of(kind, &Subresource::Status, None, &object.to_string().into())
    }

    #[test]
    fn a_status_write_gets_warnings_only_about_the_status() {
        let service = json!({
            "metadata": {},
            "spec": {"externalIPs": ["010.0.0.1"]},
            "status": {"loadBalancer": {"ingress": [{"hostname": "x"}, {"ip": "010.0.0.1"}]}},
        });

        assert_eq!(
            status_warnings("Service", service),
            [format!("status.loadBalancer.ingress[1]: {NOT_STANDARD}")]
        );

        let pod = json!({
            "metadata": {},
            "spec": {"imagePullSecrets": [{}]},
            "status": {"podIPs": [{"ip": "010.0.0.1"}]},
        });
        assert_eq!(
            status_warnings("Pod", pod),
            [format!("status.podIPs[0].ip: {NOT_STANDARD}")]
        );
    }

    #[test]
    fn the_warnings_of_a_response_are_limited() {
        let few = ["a", "b", "a"].map(str::to_string);
        assert_eq!(bounded(&few), ["a", "b"]);

        let many: Vec<String> = (0..1000)
            .map(|i| format!("endpoints[{i}]: {}", "x".repeat(300)))
            .collect();
        let kept = bounded(&many);

        assert_eq!(kept.len(), 17);
        assert_eq!(kept[16], "984 more warnings are not shown");
        assert_eq!(kept[0].len(), WARNING_CHARS_MAX);
    }

    fn to_bytes(object: Value) -> Bytes {
        Bytes::from(object.to_string())
    }

    #[test]
    fn only_the_write_that_sets_a_field_without_effect_gets_a_warning() {
        let node = registry::by_kind("v1", "Node").unwrap();
        let without_id = to_bytes(json!({"spec": {}}));
        let with_id = to_bytes(json!({"spec": {"externalID": "x"}}));
        let labelled = to_bytes(json!({"metadata": {"labels": {"a": "b"}}, "spec": {"externalID": "x"}}));

        for (before, after, warnings) in [
            (None, &with_id, 1),
            (Some(&without_id), &with_id, 1),
            (Some(&with_id), &labelled, 0),
            (Some(&with_id), &without_id, 0),
        ] {
            assert_eq!(
                of(node, &Subresource::None, before, after).len(),
                warnings,
                "{before:?} {after:?}"
            );
        }
    }

    #[test]
    fn quotas_and_csi_drivers_get_advice() {
        let quota = json!({
            "spec": {
                "hard": {"cpu": "2", "limits.cpu": "1", "requests.memory": "1Gi", "limits.memory": "2Gi"},
            },
        });
        assert_eq!(
            warnings_of("v1", "ResourceQuota", &quota, true),
            ["ResourceQuota cpu (2) should be less than limits.cpu (1)"]
        );

        let mut driver = json!({"spec": {"tokenRequests": [{"audience": "a"}]}});
        assert_eq!(
            warnings_of("storage.k8s.io/v1", "CSIDriver", &driver, true).len(),
            1
        );

        driver["spec"]["serviceAccountTokenInSecrets"] = json!(false);
        assert!(warnings_of("storage.k8s.io/v1", "CSIDriver", &driver, true).is_empty());
    }
}
