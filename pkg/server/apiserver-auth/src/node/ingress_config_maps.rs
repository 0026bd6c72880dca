//! The ConfigMaps that nodes need to serve Ingresses and Gateways: headers and CA certificates.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::{GROUP, Reference};
use svcnet_api::read::gateway::{BackendTlsPolicy, ClientValidation, Gateway, ObjectRef};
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
        if lists_backend_ca(&policy, namespace, name) {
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
    if !lists_client_ca(gateway, namespace, name) {
        return false;
    }

    let reference = Reference {
        from_kind: "Gateway",
        from_namespace: meta_text(gateway, "namespace"),
        kind: "ConfigMap",
        namespace,
        name,
    };
    let grants: Vec<Value> = nodes
        .objects(&format!("referencegrants.{GROUP}"), Some(namespace))
        .collect();
    reference.is_permitted(grants.iter().map(|grant| (namespace, &grant["spec"])))
}

fn lists_client_ca(gateway: &Value, namespace: &str, name: &str) -> bool {
    let gateway = Gateway::from_json(gateway);
    gateway
        .port_validations()
        .filter_map(|(_, validation)| validation)
        .chain(gateway.default_validation())
        .flat_map(ClientValidation::authorities)
        .any(|authority| is_config_map(authority, namespace, name))
}

fn lists_backend_ca(policy: &Value, namespace: &str, name: &str) -> bool {
    BackendTlsPolicy::from_json(policy)
        .authorities()
        .any(|authority| is_config_map(authority, namespace, name))
}

fn is_config_map(reference: ObjectRef<'_>, namespace: &str, name: &str) -> bool {
    reference.is("", "ConfigMap") && reference.namespace == namespace && reference.name == name
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_ca_of_another_group_or_kind_is_not_a_config_map() {
        for (group, kind, expected) in [
            ("", "ConfigMap", true),
            ("example.com", "ConfigMap", false),
            ("", "Secret", false),
        ] {
            let validation =
                json!({"validation": {"caCertificateRefs": [{"group": group, "kind": kind, "name": "ca"}]}});
            let policy = json!({"metadata": {"namespace": "d"}, "spec": validation});
            let gateway = json!({
                "metadata": {"namespace": "d"},
                "spec": {"tls": {"frontend": {"default": validation}}},
            });

            assert_eq!(lists_backend_ca(&policy, "d", "ca"), expected, "{policy}");
            assert_eq!(lists_client_ca(&gateway, "d", "ca"), expected, "{gateway}");
        }
    }
}
