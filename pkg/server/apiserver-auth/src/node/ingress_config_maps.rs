//! The ConfigMaps that nodes need to serve Ingresses and Gateways: headers and CA certificates.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::{GROUP, Reference};
use svcnet_api::read::gateway::{ClientValidation, Gateway};
use svcnet_api::read::ingress::RawIngress;
use svcnet_apiserver_object::meta_text;

use super::NodeAuthorizer;

/// The namespace of the ingress. Nodes watch all of its ConfigMaps.
pub(super) const NAMESPACE: &str = "ingress-nginx";
/// The ingress's options ConfigMap.
const OPTIONS_NAME: &str = "ingress-nginx-controller";
/// The options that refer to another ConfigMap.
const OPTIONS: [&str; 2] = ["add-headers", "proxy-set-headers"];
const ANNOTATIONS: [&str; 2] = [
    "nginx.ingress.kubernetes.io/auth-proxy-set-headers",
    "nginx.ingress.kubernetes.io/custom-headers",
];

/// Whether the options of the ingress, an Ingress, a Gateway or a BackendTLSPolicy refer to the ConfigMap.
pub(super) fn is_referenced(nodes: &NodeAuthorizer, namespace: &str, name: &str) -> bool {
    if let Some(options) = nodes.object("configmaps", NAMESPACE, OPTIONS_NAME)
        && OPTIONS
            .iter()
            .any(|key| resolve(NAMESPACE, options["data"].text(key)) == (namespace, name))
    {
        return true;
    }

    for ingress in nodes.objects("ingresses.networking.k8s.io", None) {
        let ingress = RawIngress::new(&ingress);
        if ANNOTATIONS
            .iter()
            .filter_map(|key| ingress.annotation(key))
            .any(|reference| resolve(ingress.namespace(), reference) == (namespace, name))
        {
            return true;
        }
    }

    for policy in nodes.objects(&format!("backendtlspolicies.{GROUP}"), Some(namespace)) {
        let authorities = policy["spec"]["validation"].list("caCertificateRefs");
        if authorities.iter().any(|authority| authority.text("name") == name) {
            return true;
        }
    }

    nodes
        .objects(&format!("gateways.{GROUP}"), None)
        .any(|gateway| is_client_ca(nodes, &gateway, namespace, name))
}

/// Resolves `NAMESPACE/NAME`, or a name in the namespace of the referring object.
fn resolve<'a>(own_namespace: &'a str, reference: &'a str) -> (&'a str, &'a str) {
    let reference = reference.trim();
    reference.split_once('/').unwrap_or((own_namespace, reference))
}

/// Whether the Gateway validates clients with the ConfigMap, and may refer to it.
fn is_client_ca(nodes: &NodeAuthorizer, gateway: &Value, namespace: &str, name: &str) -> bool {
    let own = meta_text(gateway, "namespace");
    let gateway = Gateway::from_json(gateway);
    let is_listed = gateway
        .port_validations()
        .filter_map(|(_, validation)| validation)
        .chain(gateway.default_validation())
        .flat_map(ClientValidation::authorities)
        .any(|authority| authority.namespace == namespace && authority.name == name);
    if !is_listed {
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
