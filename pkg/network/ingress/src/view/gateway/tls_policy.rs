//! BackendTLSPolicies, reduced to what connections to backends need.

use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_model::Fields;
use svcnet_model::read::gateway::{BackendTlsPolicy, ObjectRef};
use svcnet_model::types::ObjectKey;

use super::{Object, spec};
use crate::routing::gateway::fields::OptionalFields as _;

pub use crate::routing::gateway::AltName;

#[derive(Debug, Clone, PartialEq)]
pub struct TlsPolicy {
    /// The target Services in the policy's namespace, each with a port name. An empty name means all ports.
    pub targets: Vec<(String, String)>,
    /// ConfigMaps in the policy's namespace with the key `ca.crt`; `Err` is another kind. An empty list
    /// selects the system CAs.
    pub authorities: Vec<Result<String, String>>,
    pub hostname: String,
    /// `subjectAltNames`
    pub names: Vec<AltName>,
    /// A field that must not be ignored, and that svcnet does not implement.
    pub unsupported: Option<&'static str>,
}

impl Object<TlsPolicy> {
    pub fn tls_policy(object: &DynamicObject, keep_status: bool) -> Self {
        let spec = spec(object);
        let validation = spec.child("validation");
        let authorities: Vec<_> = BackendTlsPolicy::new(&object.metadata, &object.data)
            .authorities()
            .map(authority)
            .collect();
        let has_authorities =
            !authorities.is_empty() || validation.text("wellKnownCACertificates") == "System";

        let policy = TlsPolicy {
            targets: spec
                .list("targetRefs")
                .iter()
                .filter_map(service_target)
                .collect(),
            authorities,
            hostname: validation.text("hostname").to_string(),
            names: validation.list("subjectAltNames").iter().map(alt_name).collect(),
            unsupported: if has_authorities {
                None
            } else {
                Some("wellKnownCACertificates: only System is supported")
            },
        };

        Self::new(object, keep_status, policy)
    }
}

/// The Service and the port name of an entry of `targetRefs`. `None` for another kind.
fn service_target(target: &Value) -> Option<(String, String)> {
    if !target.text("group").is_empty() || target.text("kind") != "Service" {
        return None;
    }

    let name = target.text("name");
    let section = target.text("sectionName");
    Some((name.to_string(), section.to_string()))
}

/// The name of a ConfigMap, or the kind of another object.
fn authority(reference: ObjectRef<'_>) -> Result<String, String> {
    if reference.is("", "ConfigMap") {
        Ok(reference.name.to_string())
    } else {
        Err(reference.kind.to_string())
    }
}

fn alt_name(name: &Value) -> AltName {
    match name.text("type") {
        "URI" => AltName::Uri(name.text("uri").to_string()),
        _ => AltName::Hostname(name.text("hostname").to_ascii_lowercase()),
    }
}

impl TlsPolicy {
    pub fn config_maps(&self, namespace: &str) -> impl Iterator<Item = ObjectKey> {
        self.authorities
            .iter()
            .filter_map(|authority| authority.as_ref().ok())
            .map(move |name| ObjectKey::new(namespace, name))
    }
}
