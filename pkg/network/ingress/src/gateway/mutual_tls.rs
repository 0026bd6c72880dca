//! Resolves the references in `spec.tls` of a Gateway.

use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use svcnet_model::types::ObjectKey;

use super::attach::{Clients, Unresolved};
use super::desired::certificate;
use crate::routing::certificate::Certificate;
use crate::routing::client_auth::ClientAuth;
use crate::view::View;
use crate::view::gateway::GATEWAYS;
use crate::view::gateway::gateway_tls::ClientValidation;

/// The certificates in the key `ca.crt` of a ConfigMap. `None` if it has none.
pub(super) fn authorities(view: &View, config_map: &ObjectKey) -> Option<Vec<CertificateDer<'static>>> {
    let text = view.config_maps.get(config_map)?.as_ref()?.get("ca.crt")?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .flatten()
        .collect();
    if certificates.is_empty() {
        None
    } else {
        Some(certificates)
    }
}

/// Builds the client certificate validation of a port. An invalid CA does not affect the clients of the other
/// CAs.
pub(super) fn client_auth(view: &View, gateway: &ObjectKey, validation: &ClientValidation) -> Clients {
    let mut trusted = Vec::new();
    let mut unusable = None;
    for reference in &validation.authorities {
        let resolved = match reference {
            Err(kind) => Err(Unresolved::InvalidAuthorityKind(kind.clone())),
            Ok(name) if !view.gateway.may_refer(GATEWAYS, gateway, "ConfigMap", name) => {
                Err(Unresolved::AuthorityNotPermitted(name.clone()))
            }
            Ok(name) => authorities(view, name).ok_or_else(|| Unresolved::InvalidAuthority(name.clone())),
        };
        match resolved {
            Ok(certificates) => trusted.extend(certificates),
            Err(error) => {
                unusable.get_or_insert(error);
            }
        }
    }

    Clients {
        auth: ClientAuth::of_gateway(&trusted, validation.is_optional).map(Arc::new),
        unusable,
    }
}

/// The client certificate that a Gateway presents to backends with a BackendTLSPolicy.
pub(super) fn backend_certificate(
    view: &View,
    gateway: &ObjectKey,
) -> Result<Option<Arc<Certificate>>, Unresolved> {
    let object = view.gateway.gateways.get(gateway);
    match object.and_then(|object| object.spec.tls.backend.as_ref()) {
        None => Ok(None),
        Some(Err(kind)) => Err(Unresolved::InvalidClientCertificate(format!(
            "{kind} is not a Secret"
        ))),
        Some(Ok(secret)) if !view.gateway.may_use(gateway, secret) => {
            Err(Unresolved::RefNotPermitted(secret.clone()))
        }
        Some(Ok(secret)) => certificate(view, secret)
            .map(Some)
            .map_err(|reason| Unresolved::InvalidClientCertificate(format!("Secret {secret}: {reason}"))),
    }
}
