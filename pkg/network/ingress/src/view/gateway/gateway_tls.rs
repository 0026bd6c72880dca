//! `spec.tls` of a Gateway: how it validates client certificates, and the certificate that it presents to
//! backends.

use std::collections::BTreeMap;

use svcnet_model::read::gateway as read;
use svcnet_model::types::ObjectKey;

use super::core_object;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct GatewayTls {
    default: Option<ClientValidation>,
    /// An entry without a validation exempts its port from the default.
    ports: BTreeMap<i64, Option<ClientValidation>>,
    /// The Secret with the certificate for backends; `Err` is another kind.
    pub backend: Option<Result<ObjectKey, String>>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClientValidation {
    /// ConfigMaps with the key `ca.crt`; `Err` is another kind.
    pub authorities: Vec<Result<ObjectKey, String>>,
    /// `AllowInsecureFallback`: clients without a valid certificate are accepted too.
    pub is_optional: bool,
}

impl ClientValidation {
    fn of(spec: read::ClientValidation<'_>) -> Self {
        Self {
            authorities: spec
                .authorities()
                .map(|authority| core_object(authority, "ConfigMap"))
                .collect(),
            is_optional: spec.allows_insecure_fallback(),
        }
    }
}

impl GatewayTls {
    pub(super) fn of(gateway: read::Gateway<'_>) -> Self {
        Self {
            default: gateway.default_validation().map(ClientValidation::of),
            ports: gateway
                .port_validations()
                .map(|(port, validation)| (port, validation.map(ClientValidation::of)))
                .collect(),
            backend: gateway
                .client_certificate()
                .map(|secret| core_object(secret, "Secret")),
        }
    }

    /// The validation for the HTTPS listeners of a port.
    pub fn validation(&self, port: i64) -> Option<&ClientValidation> {
        self.ports.get(&port).unwrap_or(&self.default).as_ref()
    }

    pub fn validations(&self) -> impl Iterator<Item = &ClientValidation> {
        self.default.iter().chain(self.ports.values().flatten())
    }
}
