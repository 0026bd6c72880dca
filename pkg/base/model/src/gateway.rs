//! Gateway API definitions that the API server and the ingress share: names and cross-namespace references.

use serde_json::Value;

use crate::read::gateway::{Gateway, Listener};
use crate::read::reference_grant;

pub use crate::read::gateway::duration;
pub use crate::wellknown::GROUP_GATEWAY as GROUP;
/// `spec.controllerName` of the GatewayClasses that svcnet serves.
pub const CONTROLLER: &str = "svcnet.io/gateway";

/// A reference from an object of the Gateway API to a Secret or a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference<'a> {
    /// `Gateway`, `HTTPRoute` and so on.
    pub from_kind: &'a str,
    pub from_namespace: &'a str,
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl Reference<'_> {
    /// Whether the reference stays in its namespace, or a ReferenceGrant permits it. Each item of `grants` is
    /// the namespace and the `spec` of a ReferenceGrant.
    pub fn is_permitted<'g>(&self, mut grants: impl Iterator<Item = (&'g str, &'g Value)>) -> bool {
        self.from_namespace == self.namespace
            || grants.any(|(namespace, spec)| namespace == self.namespace && self.is_granted(spec))
    }

    fn is_granted(&self, spec: &Value) -> bool {
        let matches_from = reference_grant::sources(spec).any(|from| {
            from.group == GROUP && from.kind == self.from_kind && from.namespace == self.from_namespace
        });
        let matches_to = reference_grant::targets(spec).any(|to| {
            let any_name = to.name.is_empty();
            to.group.is_empty() && to.kind == self.kind && (any_name || to.name == self.name)
        });

        matches_from && matches_to
    }
}

/// The Secrets with the certificates of a Gateway or ListenerSet, for its listeners and for backends, by
/// namespace and name.
pub fn certificates(gateway: &Value) -> impl Iterator<Item = (&str, &str)> {
    let gateway = Gateway::from_json(gateway);
    gateway
        .listeners()
        .flat_map(Listener::certificates)
        .chain(gateway.client_certificate())
        .filter(|secret| secret.is("", "Secret"))
        .map(|secret| (secret.namespace, secret.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn milliseconds(text: &str) -> Option<u128> {
        duration(text).map(|parsed| parsed.as_millis())
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(milliseconds("500ms"), Some(500));
        assert_eq!(milliseconds("1m30s"), Some(90_000));
        assert_eq!(milliseconds("0s"), Some(0));

        for text in ["", "5", "s", "1.5s", "123456s", "1s1s1s1s1s"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    const WEB: Reference<'static> = Reference {
        from_kind: "HTTPRoute",
        from_namespace: "a",
        kind: "Service",
        namespace: "b",
        name: "web",
    };

    /// Checks a reference against a grant in the namespace `b`.
    fn is_permitted(reference: Reference<'_>) -> bool {
        let grant = json!({
            "from": [{"group": GROUP, "kind": "HTTPRoute", "namespace": "a"}],
            "to": [
                {"group": "", "kind": "Service", "name": "web"},
                {"group": "", "kind": "Secret"},
            ],
        });
        reference.is_permitted([("b", &grant)].into_iter())
    }

    #[test]
    fn a_grant_opens_its_own_namespace_to_what_it_names() {
        assert!(is_permitted(WEB));
        assert!(is_permitted(Reference {
            kind: "Secret",
            name: "any",
            ..WEB
        }));
        assert!(is_permitted(Reference {
            from_namespace: "c",
            namespace: "c",
            name: "own",
            ..WEB
        }));

        assert!(!is_permitted(Reference { name: "other", ..WEB }));
        assert!(!is_permitted(Reference {
            from_namespace: "c",
            ..WEB
        }));
        assert!(
            !is_permitted(Reference {
                namespace: "c",
                ..WEB
            }),
            "a grant opens no other namespace"
        );
        assert!(!is_permitted(Reference {
            from_kind: "GRPCRoute",
            ..WEB
        }));
    }
}
