//! BackendTLSPolicies, reduced to what connections to backends need.

use kube::api::DynamicObject;
use svcnet_model::read::gateway::{self as read, BackendTlsPolicy, ObjectRef, PolicyTarget};
use svcnet_model::types::ObjectKey;

use super::Object;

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
        let spec = BackendTlsPolicy::new(&object.metadata, &object.data);
        let authorities: Vec<_> = spec.authorities().map(authority).collect();
        let has_authorities = !authorities.is_empty() || spec.uses_system_authorities();

        let policy = TlsPolicy {
            targets: spec.targets().filter_map(service_target).collect(),
            authorities,
            hostname: spec.hostname().to_string(),
            names: spec.alt_names().map(alt_name).collect(),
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
fn service_target(entry: PolicyTarget<'_>) -> Option<(String, String)> {
    if !entry.target.is("", "Service") {
        return None;
    }

    let section = entry.section.unwrap_or_default();
    Some((entry.target.name.to_string(), section.to_string()))
}

/// The name of a ConfigMap, or the kind of another object.
fn authority(reference: ObjectRef<'_>) -> Result<String, String> {
    if reference.is("", "ConfigMap") {
        Ok(reference.name.to_string())
    } else {
        Err(reference.kind.to_string())
    }
}

fn alt_name(name: read::AltName<'_>) -> AltName {
    if name.is_uri {
        AltName::Uri(name.value.to_string())
    } else {
        AltName::Hostname(name.value.to_ascii_lowercase())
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
