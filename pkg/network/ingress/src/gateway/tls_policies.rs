//! Applies BackendTLSPolicies to the backends of routes.

use svcnet_model::types::ObjectKey;

use super::mutual_tls::{authorities, backend_certificate};
use crate::routing::backend_tls::{BackendTls, PolicyVerifier};
use crate::routing::certificate::Certificate;
use crate::routing::table::Backend;
use crate::view::gateway::Object;
use crate::view::gateway::tls_policy::TlsPolicy;
use crate::view::{PortRef, View};

/// Why a policy has no effect, or makes its backends unavailable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("caCertificateRefs: {0} is not a ConfigMap")]
    InvalidKind(String),
    #[error("caCertificateRefs: ConfigMap {0} has no certificate in the key ca.crt")]
    InvalidAuthority(ObjectKey),
    #[error("the older BackendTLSPolicy {0} targets the same Service and port")]
    Conflicted(ObjectKey),
}

/// The policy for a Service port. A policy that targets the port takes precedence, then the oldest.
fn effective_policy<'v>(
    view: &'v View,
    service: &ObjectKey,
    port: &str,
) -> Option<(&'v ObjectKey, &'v Object<TlsPolicy>)> {
    let mut candidates = Vec::new();
    for (key, policy) in view.gateway.tls_policies.iter() {
        if key.namespace != service.namespace {
            continue;
        }

        let target = policy
            .spec
            .targets
            .iter()
            .find(|(name, section)| *name == service.name && (section.is_empty() || section == port));
        if let Some((_, section)) = target {
            let targets_all_ports = section.is_empty();
            candidates.push((targets_all_ports, key, policy));
        }
    }

    candidates
        .into_iter()
        .min_by_key(|(targets_all_ports, key, policy)| (*targets_all_ports, policy.created, *key))
        .map(|(_, key, policy)| (key, policy))
}

/// How a Gateway connects to a backend; `None` without a policy.
pub(super) fn backend_tls(
    view: &View,
    gateway: &ObjectKey,
    backend: &Backend,
) -> Result<Option<BackendTls>, PolicyError> {
    let name = view
        .services
        .get(&backend.service)
        .into_iter()
        .flat_map(|service| &service.ports)
        .find(|port| backend.port == PortRef::Number(port.number))
        .map_or("", |port| port.name.as_str());
    let Some((key, policy)) = effective_policy(view, &backend.service, name) else {
        return Ok(None);
    };

    // The Gateway's condition reports an invalid certificate, and backends that need one reject the
    // connection.
    let client_certificate = backend_certificate(view, gateway).unwrap_or_default();
    build_tls(view, key, &policy.spec, client_certificate.as_deref()).map(Some)
}

fn build_tls(
    view: &View,
    key: &ObjectKey,
    policy: &TlsPolicy,
    client_certificate: Option<&Certificate>,
) -> Result<BackendTls, PolicyError> {
    if let Some(field) = policy.unsupported {
        return Err(PolicyError::Unsupported(field));
    }

    let mut trusted: Option<Vec<_>> = None;
    for authority in &policy.authorities {
        let name = authority
            .as_ref()
            .map_err(|kind| PolicyError::InvalidKind(kind.clone()))?;
        let name = ObjectKey::new(&key.namespace, name);
        let certificates = authorities(view, &name).ok_or(PolicyError::InvalidAuthority(name))?;
        trusted.get_or_insert_default().extend(certificates);
    }

    let Some(verifier) = PolicyVerifier::new(trusted, &policy.names) else {
        let first = policy
            .config_maps(&key.namespace)
            .next()
            .unwrap_or_else(|| key.clone());
        return Err(PolicyError::InvalidAuthority(first));
    };

    BackendTls::verified(verifier, &policy.hostname, client_certificate)
        .ok_or(PolicyError::Unsupported("hostname: not a valid host name"))
}

/// Whether a policy is in effect, for its status.
pub(super) fn check(view: &View, key: &ObjectKey, policy: &Object<TlsPolicy>) -> Result<(), PolicyError> {
    build_tls(view, key, &policy.spec, None)?;

    for (name, section) in &policy.spec.targets {
        let service = ObjectKey::new(&key.namespace, name);
        let (winner, winning_policy) = effective_policy(view, &service, section).unwrap_or((key, policy));
        let is_same = winning_policy
            .spec
            .targets
            .contains(&(name.clone(), section.clone()));
        if winner != key && is_same {
            return Err(PolicyError::Conflicted(winner.clone()));
        }
    }

    Ok(())
}
