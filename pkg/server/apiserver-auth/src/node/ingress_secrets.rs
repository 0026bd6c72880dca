//! The Secrets that nodes need to serve Ingresses and Gateways: certificates and passwords.

use std::collections::BTreeSet;

use serde_json::Value;
use svcnet_api::gateway::{self, Reference};
use svcnet_api::ingress_class;
use svcnet_api::read::gateway::{Gateway, ListenerSet, Namespaces, controller_name};
use svcnet_api::read::ingress::{ClassName, RawIngress};
use svcnet_apiserver_object::text;

/// Controllers whose Ingresses the nodes may serve. Agents of earlier releases also serve the classes of a
/// second installation of ingress-nginx.
const CONTROLLERS: [&str; 4] = [
    ingress_class::CONTROLLER_ENTRANCE,
    "k8s.io/ingress-nginx",
    "k8s.io/internal-ingress-nginx",
    "svcnet.io/ingress",
];

/// Annotations that refer to a Secret: passwords, the client CA, and the client certificate for backends.
const ANNOTATIONS: [&str; 3] = [
    "nginx.ingress.kubernetes.io/auth-secret",
    "nginx.ingress.kubernetes.io/auth-tls-secret",
    "nginx.ingress.kubernetes.io/proxy-ssl-secret",
];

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

    let mut served = BTreeSet::new();
    let mut entrances = BTreeSet::new();
    for class in classes {
        let name = text(&class, "/metadata/name");
        let controller = text(&class, "/spec/controller");
        if CONTROLLERS.contains(&controller) {
            served.insert(name.to_string());
        }
        if controller == ingress_class::CONTROLLER_ENTRANCE {
            entrances.insert(name.to_string());
        }
    }

    referring.any(|ingress| match RawIngress::new(&ingress).class() {
        ClassName::Spec(class) => served.contains(&class),
        ClassName::Annotation(class) => class == ingress_class::BUILT_IN || entrances.contains(&class),
        ClassName::Default => false,
    })
}

/// A fast prefilter that searches the JSON text: false if the Ingress certainly does not refer to the Secret.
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
    namespace: &str,
    name: &str,
) -> bool {
    let served: BTreeSet<String> = classes
        .filter(|class| controller_name(class) == gateway::CONTROLLER)
        .map(|class| text(&class, "/metadata/name").to_string())
        .collect();
    let gateways: Vec<Value> = gateways
        .filter(|gateway| served.contains(Gateway::from_json(gateway).class_name()))
        .collect();
    let grants: Vec<Value> = grants.collect();

    for gateway in &gateways {
        if uses_certificate("Gateway", gateway, &grants, namespace, name) {
            return true;
        }
    }

    for set in sets {
        let is_attached = gateways.iter().any(|gateway| may_attach(&set, gateway));
        if is_attached && uses_certificate("ListenerSet", &set, &grants, namespace, name) {
            return true;
        }
    }
    false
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
    let parent = ListenerSet::from_json(set).parent();
    if !parent.is(gateway::GROUP, "Gateway")
        || parent.namespace != gateway_namespace
        || parent.name != text(gateway, "/metadata/name")
    {
        return false;
    }

    match Gateway::from_json(gateway).allowed_listeners() {
        Some(Namespaces::All | Namespaces::Selected(_)) => true,
        Some(Namespaces::Same) => set_namespace == gateway_namespace,
        None => false,
    }
}

fn refers_to(ingress: &Value, secret: &str) -> bool {
    let ingress = RawIngress::new(ingress);
    if ingress.tls_secrets().any(|name| name == secret) {
        return true;
    }

    // Annotations may include the Ingress's own namespace, but cannot refer to a Secret in another one.
    let namespace = format!("{}/", ingress.namespace());
    ANNOTATIONS
        .iter()
        .filter_map(|annotation| ingress.annotation(annotation))
        .any(|name| name.strip_prefix(&namespace).unwrap_or(name) == secret)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn gateway_needs(gateway: &Value, grants: &[Value], namespace: &str, name: &str) -> bool {
        let class = json!({"metadata": {"name": "svcnet"}, "spec": {"controllerName": "svcnet.io/gateway"}});
        is_certificate(
            [gateway.clone()].into_iter(),
            [].into_iter(),
            [class].into_iter(),
            grants.iter().cloned(),
            namespace,
            name,
        )
    }

    fn gateway(class: &str, secret: Value) -> Value {
        json!({
            "metadata": {"namespace": "d"},
            "spec": {"gatewayClassName": class, "listeners": [{"tls": {"certificateRefs": [secret]}}]},
        })
    }

    #[test]
    fn gateways_use_secrets_of_their_namespace_and_granted_ones() {
        let local = gateway("svcnet", json!({"name": "s"}));
        assert!(gateway_needs(&local, &[], "d", "s"));
        assert!(!gateway_needs(&local, &[], "d", "t"));
        assert!(!gateway_needs(&local, &[], "e", "s"));
        assert!(!gateway_needs(
            &gateway("other", json!({"name": "s"})),
            &[],
            "d",
            "s"
        ));

        let cross_namespace = gateway("svcnet", json!({"name": "s", "namespace": "e"}));
        let grant = json!({
            "spec": {
                "from": [{"group": gateway::GROUP, "kind": "Gateway", "namespace": "d"}],
                "to": [{"group": "", "kind": "Secret"}],
            },
        });

        assert!(!gateway_needs(&cross_namespace, &[], "e", "s"));
        assert!(gateway_needs(&cross_namespace, &[grant], "e", "s"));
    }

    fn ingress(class: &str, auth: &str) -> Value {
        json!({
            "metadata": {"namespace": "d", "annotations": {"nginx.ingress.kubernetes.io/auth-secret": auth}},
            "spec": {"ingressClassName": class, "tls": [{"secretName": "s"}]},
        })
    }

    fn ingress_needs(ingress: Value, secret: &str) -> bool {
        let classes = [
            ingress_class("nginx", "k8s.io/ingress-nginx"),
            ingress_class("other", "example.com/x"),
            ingress_class("private", "svcnet.io/entrance"),
        ];
        is_needed_to_serve([ingress].into_iter(), classes.into_iter(), secret)
    }

    fn ingress_class(name: &str, controller: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"controller": controller}})
    }

    /// `from` is the Gateway's `allowedListeners.namespaces.from`.
    fn is_needed_with_listener_set(from: &str, namespace: &str, name: &str) -> bool {
        let class = json!({"metadata": {"name": "c"}, "spec": {"controllerName": "svcnet.io/gateway"}});
        let gateway = json!({
            "metadata": {"namespace": "d", "name": "g"},
            "spec": {
                "gatewayClassName": "c",
                "allowedListeners": {"namespaces": {"from": from}},
                "tls": {"backend": {"clientCertificateRef": {"name": "client"}}},
            },
        });
        let set = json!({
            "metadata": {"namespace": "e"},
            "spec": {
                "parentRef": {"namespace": "d", "name": "g"},
                "listeners": [{"tls": {"certificateRefs": [{"name": "s"}]}}],
            },
        });
        is_certificate(
            [gateway].into_iter(),
            [set].into_iter(),
            [class].into_iter(),
            [].into_iter(),
            namespace,
            name,
        )
    }

    #[test]
    fn certificates_for_backends_and_of_allowed_listener_sets_are_needed() {
        assert!(is_needed_with_listener_set("None", "d", "client"));
        assert!(is_needed_with_listener_set("All", "e", "s"));
        assert!(!is_needed_with_listener_set("None", "e", "s"));
        assert!(!is_needed_with_listener_set("Same", "e", "s"));
        assert!(!is_needed_with_listener_set("All", "d", "s"));
    }

    #[test]
    fn references_of_another_group_grant_no_access() {
        let class = json!({"metadata": {"name": "c"}, "spec": {"controllerName": gateway::CONTROLLER}});
        let gateway = json!({
            "metadata": {"namespace": "d", "name": "g"},
            "spec": {"gatewayClassName": "c", "allowedListeners": {"namespaces": {"from": "Same"}}},
        });

        for (parent_group, secret_group, expected) in [
            (gateway::GROUP, "", true),
            ("example.com", "", false),
            (gateway::GROUP, "example.com", false),
        ] {
            let set = json!({
                "metadata": {"namespace": "d"},
                "spec": {
                    "parentRef": {"group": parent_group, "name": "g"},
                    "listeners": [{"tls": {"certificateRefs": [{"group": secret_group, "name": "s"}]}}],
                },
            });
            let is_needed = is_certificate(
                [gateway.clone()].into_iter(),
                [set.clone()].into_iter(),
                [class.clone()].into_iter(),
                [].into_iter(),
                "d",
                "s",
            );

            assert_eq!(is_needed, expected, "{set}");
        }
    }

    #[test]
    fn only_ingresses_without_the_name_are_ruled_out() {
        let ingress = json!({
            "metadata": {
                "namespace": "d",
                "annotations": {"nginx.ingress.kubernetes.io/auth-secret": "d/users"},
            },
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
        assert!(ingress_needs(ingress("nginx", "p"), "s"));
        assert!(ingress_needs(ingress("nginx", "p"), "p"));
        assert!(ingress_needs(ingress("nginx", "d/p"), "p"));
        assert!(!ingress_needs(ingress("nginx", "e/p"), "p"));
        assert!(!ingress_needs(ingress("other", "p"), "s"));
        assert!(ingress_needs(ingress("private", "p"), "s"));
        assert!(!ingress_needs(ingress("nginx", "p"), "t"));

        let mut verified = ingress("nginx", "p");
        verified["metadata"]["annotations"]["nginx.ingress.kubernetes.io/auth-tls-secret"] = json!("d/ca");
        assert!(ingress_needs(verified, "ca"));

        let mut annotated = ingress("", "p");
        annotated["metadata"]["annotations"]["kubernetes.io/ingress.class"] = json!("nginx");
        assert!(ingress_needs(annotated, "s"));
        assert!(!ingress_needs(ingress("", "p"), "s"));
    }
}
