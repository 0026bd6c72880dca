mod coverage;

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

    let mut endpoints = json!({"metadata": {}, "subsets": [{"notReadyAddresses": [{"ip": "010.0.0.1"}]}]});
    assert_eq!(
        endpoints_warnings(&endpoints),
        [format!("subsets[0].notReadyAddresses[0].ip: {NOT_STANDARD}")]
    );

    endpoints["metadata"]["labels"] = json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"});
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
