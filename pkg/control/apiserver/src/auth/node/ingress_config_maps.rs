//! The ConfigMaps that nodes need to serve Ingresses and Gateways: headers and CA certificates.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::{GROUP, Reference};

use super::NodeAuthorizer;

/// The namespace of the ingress. Nodes watch all of its ConfigMaps.
pub(super) const NAMESPACE: &str = "ingress-nginx";
/// The ingress's options ConfigMap, and the options that refer to another ConfigMap.
const OPTIONS: (&str, [&str; 2]) = ("ingress-nginx-controller", ["add-headers", "proxy-set-headers"]);
const ANNOTATIONS: [&str; 2] = [
    "nginx.ingress.kubernetes.io/auth-proxy-set-headers",
    "nginx.ingress.kubernetes.io/custom-headers",
];

/// Whether the options of the ingress, an Ingress, a Gateway or a BackendTLSPolicy refer to the ConfigMap.
pub(super) fn is_referenced(nodes: &NodeAuthorizer, namespace: &str, name: &str) -> bool {
    // `NAMESPACE/NAME`, or a name in the namespace of the referring object.
    let is_it = |from: &Value, reference: &str| {
        let reference = reference.trim();
        let own = (from["metadata"].text("namespace"), reference);
        reference.split_once('/').unwrap_or(own) == (namespace, name)
    };
    let in_options = |options: Value| {
        OPTIONS
            .1
            .iter()
            .any(|key| is_it(&options, options["data"].text(key)))
    };
    let in_annotations = |ingress: Value| {
        let annotations = &ingress["metadata"]["annotations"];
        ANNOTATIONS
            .iter()
            .any(|key| is_it(&ingress, annotations.text(key)))
    };
    let in_policy = |policy: Value| {
        let mut authorities = policy["spec"]["validation"].list("caCertificateRefs").iter();
        authorities.any(|authority| authority.text("name") == name)
    };

    nodes
        .object("configmaps", NAMESPACE, OPTIONS.0)
        .is_some_and(in_options)
        || nodes
            .objects("ingresses.networking.k8s.io", None)
            .any(in_annotations)
        || nodes
            .objects(&format!("backendtlspolicies.{GROUP}"), Some(namespace))
            .any(in_policy)
        || nodes
            .objects(&format!("gateways.{GROUP}"), None)
            .any(|gateway| is_client_ca(nodes, &gateway, namespace, name))
}

/// Whether the Gateway validates clients with the ConfigMap, and may refer to it.
fn is_client_ca(nodes: &NodeAuthorizer, gateway: &Value, namespace: &str, name: &str) -> bool {
    let own = gateway["metadata"].text("namespace");
    let frontend = &gateway["spec"]["tls"]["frontend"];
    let per_port = frontend.list("perPort").iter().map(|port| &port["tls"]);
    let mut authorities = per_port
        .chain([&frontend["default"]])
        .flat_map(|tls| tls["validation"].list("caCertificateRefs"));
    let is_it = |authority: &Value| {
        (
            authority["namespace"].as_str().unwrap_or(own),
            authority.text("name"),
        ) == (namespace, name)
    };
    if !authorities.any(is_it) {
        return false;
    }

    let reference = Reference {
        from_kind: "Gateway",
        from_namespace: own,
        kind: "ConfigMap",
        namespace,
        name,
    };
    let grants: Vec<Value> = nodes
        .objects(&format!("referencegrants.{GROUP}"), Some(namespace))
        .collect();
    reference.is_permitted(grants.iter().map(|grant| (namespace, &grant["spec"])))
}
