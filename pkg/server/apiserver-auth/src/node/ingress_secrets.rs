//! The Secrets that nodes need to serve Ingresses and Gateways: certificates and passwords.

use std::collections::BTreeSet;

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::{self, Reference};
use svcnet_apiserver_object::text;

/// The class that the legacy annotation selects.
const CLASS: &str = "nginx";
/// Controllers whose Ingresses the nodes may serve. Agents of earlier releases also serve the classes of a
/// second installation of ingress-nginx.
const CONTROLLERS: [&str; 3] = [
    "k8s.io/ingress-nginx",
    "k8s.io/internal-ingress-nginx",
    "svcnet.io/ingress",
];

/// Annotations that refer to a Secret: passwords, the client CA, and the client certificate for backends.
const ANNOTATIONS: [&str; 3] = ["auth-secret", "auth-tls-secret", "proxy-ssl-secret"];

/// Whether one of these Ingresses is served by the nodes and refers to the Secret, which must be in the same
/// namespace.
pub(crate) fn is_needed_to_serve(
    ingresses: impl Iterator<Item = Value>,
    classes: impl Iterator<Item = Value>,
    secret: &str,
) -> bool {
    let mut referring = ingresses.filter(|ingress| refers_to(ingress, secret)).peekable();
    if referring.peek().is_none() {
        return false;
    }

    let served: BTreeSet<String> = classes
        .filter(|class| CONTROLLERS.contains(&text(class, "/spec/controller")))
        .map(|class| text(&class, "/metadata/name").to_string())
        .collect();

    referring.any(|ingress| {
        let class = text(&ingress, "/spec/ingressClassName");
        let annotated = text(&ingress, "/metadata/annotations/kubernetes.io~1ingress.class");
        served.contains(class) || class.is_empty() && annotated == CLASS
    })
}

/// False if a stored Ingress certainly does not refer to the Secret. It is not parsed.
pub(super) fn may_refer_to(ingress: &[u8], secret: &str) -> bool {
    // JSON may escape other characters.
    let is_literal = secret
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    !is_literal || memchr::memmem::find(ingress, secret.as_bytes()).is_some()
}

/// Whether one of these Gateways or ListenerSets uses the Secret, is served by the nodes, and may refer to
/// it. `grants` are the ReferenceGrants of the Secret's namespace.
pub(crate) fn is_certificate(
    gateways: impl Iterator<Item = Value>,
    sets: impl Iterator<Item = Value>,
    classes: impl Iterator<Item = Value>,
    grants: impl Iterator<Item = Value>,
    (namespace, name): (&str, &str),
) -> bool {
    let served: BTreeSet<String> = classes
        .filter(|class| text(class, "/spec/controllerName") == gateway::CONTROLLER)
        .map(|class| text(&class, "/metadata/name").to_string())
        .collect();
    let gateways: Vec<Value> = gateways
        .filter(|gateway| served.contains(text(gateway, "/spec/gatewayClassName")))
        .collect();
    let grants: Vec<Value> = grants.collect();

    gateways
        .iter()
        .any(|gateway| uses_certificate("Gateway", gateway, &grants, namespace, name))
        || sets
            .filter(|set| gateways.iter().any(|gateway| may_attach(set, gateway)))
            .any(|set| uses_certificate("ListenerSet", &set, &grants, namespace, name))
}

fn uses_certificate(kind: &str, object: &Value, grants: &[Value], namespace: &str, name: &str) -> bool {
    let reference = Reference {
        from_kind: kind,
        from_namespace: text(object, "/metadata/namespace"),
        kind: "Secret",
        namespace,
        name,
    };
    gateway::certificates(object).any(|secret| secret == (namespace, name))
        && reference.is_permitted(grants.iter().map(|grant| (namespace, &grant["spec"])))
}

/// Whether a ListenerSet refers to a Gateway that allows ListenerSets from its namespace. A selector counts
/// as all namespaces, so that nodes keep their access while a label change propagates.
fn may_attach(set: &Value, gateway: &Value) -> bool {
    let set_namespace = text(set, "/metadata/namespace");
    let gateway_namespace = text(gateway, "/metadata/namespace");
    let parent = &set["spec"]["parentRef"];
    let is_parent = parent["namespace"].as_str().unwrap_or(set_namespace) == gateway_namespace
        && parent["name"] == gateway["metadata"]["name"];
    if !is_parent {
        return false;
    }

    match text(gateway, "/spec/allowedListeners/namespaces/from") {
        "All" | "Selector" => true,
        "Same" => set_namespace == gateway_namespace,
        _ => false,
    }
}

fn refers_to(ingress: &Value, secret: &str) -> bool {
    if ingress["spec"]
        .list("tls")
        .iter()
        .any(|tls| tls.text("secretName") == secret)
    {
        return true;
    }

    // Annotations may include the Ingress's own namespace, but cannot refer to a Secret in another one.
    let namespace = format!("{}/", text(ingress, "/metadata/namespace"));
    ANNOTATIONS.iter().any(|annotation| {
        let path = format!("/metadata/annotations/nginx.ingress.kubernetes.io~1{annotation}");
        let name = text(ingress, &path);
        name.strip_prefix(&namespace).unwrap_or(name) == secret
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gateways_use_secrets_of_their_namespace_and_granted_ones() {
        let gateway = |class: &str, secret: Value| {
            json!({
                "metadata": {"namespace": "d"},
                "spec": {"gatewayClassName": class, "listeners": [{"tls": {"certificateRefs": [secret]}}]},
            })
        };
        let class = json!({"metadata": {"name": "svcnet"}, "spec": {"controllerName": "svcnet.io/gateway"}});
        let needed = |gateway: &Value, grants: &[Value], secret| {
            let (gateways, classes) = ([gateway.clone()].into_iter(), [class.clone()].into_iter());
            is_certificate(gateways, [].into_iter(), classes, grants.iter().cloned(), secret)
        };
        let own = gateway("svcnet", json!({"name": "s"}));
        assert!(
            needed(&own, &[], ("d", "s")) && !needed(&own, &[], ("d", "t")) && !needed(&own, &[], ("e", "s"))
        );
        assert!(!needed(&gateway("other", json!({"name": "s"})), &[], ("d", "s")));
        let far = gateway("svcnet", json!({"name": "s", "namespace": "e"}));
        let grant = json!({"spec": {
            "from": [{"group": gateway::GROUP, "kind": "Gateway", "namespace": "d"}],
            "to": [{"group": "", "kind": "Secret"}],
        }});
        assert!(!needed(&far, &[], ("e", "s")) && needed(&far, &[grant], ("e", "s")));
    }

    #[test]
    fn certificates_for_backends_and_of_allowed_listener_sets_are_needed() {
        let needed = |from: &str, secret| {
            let class = json!({"metadata": {"name": "c"}, "spec": {"controllerName": "svcnet.io/gateway"}});
            let gateway = json!({"metadata": {"namespace": "d", "name": "g"}, "spec": {
                "gatewayClassName": "c", "allowedListeners": {"namespaces": {"from": from}},
                "tls": {"backend": {"clientCertificateRef": {"name": "client"}}},
            }});
            let set = json!({"metadata": {"namespace": "e"}, "spec": {
                "parentRef": {"namespace": "d", "name": "g"}, "listeners": [{"tls": {"certificateRefs": [{"name": "s"}]}}],
            }});
            is_certificate(
                [gateway].into_iter(),
                [set].into_iter(),
                [class].into_iter(),
                [].into_iter(),
                secret,
            )
        };
        assert!(needed("None", ("d", "client")) && needed("All", ("e", "s")));
        assert!(!needed("None", ("e", "s")) && !needed("Same", ("e", "s")) && !needed("All", ("d", "s")));
    }

    #[test]
    fn only_ingresses_without_the_name_are_ruled_out() {
        let ingress = json!({
            "metadata": {"namespace": "d", "annotations": {"nginx.ingress.kubernetes.io/auth-secret": "d/users"}},
            "spec": {"tls": [{"secretName": "web.tls-1"}, {"secretName": "a\"b"}]},
        });
        let stored = ingress.to_string();
        for secret in ["users", "web.tls-1", "a\"b", "web.tls-2"] {
            assert_eq!(
                may_refer_to(stored.as_bytes(), secret),
                refers_to(&ingress, secret),
                "{secret}"
            );
        }
    }

    #[test]
    fn only_secrets_of_served_ingresses_are_needed() {
        let class = |name: &str, controller: &str| json!({"metadata": {"name": name}, "spec": {"controller": controller}});
        let needed = |ingress: Value, secret: &str| {
            let classes = [
                class("nginx", "k8s.io/ingress-nginx"),
                class("other", "example.com/x"),
            ];
            is_needed_to_serve([ingress].into_iter(), classes.into_iter(), secret)
        };
        let ingress = |class: &str, auth: &str| {
            json!({
                "metadata": {"namespace": "d", "annotations": {"nginx.ingress.kubernetes.io/auth-secret": auth}},
                "spec": {"ingressClassName": class, "tls": [{"secretName": "s"}]},
            })
        };
        assert!(needed(ingress("nginx", "p"), "s") && needed(ingress("nginx", "p"), "p"));
        assert!(needed(ingress("nginx", "d/p"), "p") && !needed(ingress("nginx", "e/p"), "p"));
        assert!(!needed(ingress("other", "p"), "s") && !needed(ingress("nginx", "p"), "t"));
        let mut verified = ingress("nginx", "p");
        verified["metadata"]["annotations"]["nginx.ingress.kubernetes.io/auth-tls-secret"] = json!("d/ca");
        assert!(needed(verified, "ca"));
        let mut annotated = ingress("", "p");
        annotated["metadata"]["annotations"]["kubernetes.io/ingress.class"] = json!("nginx");
        assert!(needed(annotated, "s") && !needed(ingress("", "p"), "s"));
    }
}
