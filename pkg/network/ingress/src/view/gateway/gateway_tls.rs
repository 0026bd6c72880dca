//! `spec.tls` of a Gateway: how it validates client certificates, and the certificate that it presents to
//! backends.

use std::collections::BTreeMap;

use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::types::ObjectKey;

use super::core_object;
use crate::routing::gateway::fields::OptionalFields as _;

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
    fn of(tls: &Value, own_namespace: &str) -> Option<Self> {
        let given = tls.get("validation").filter(|given| given.is_object())?;
        Some(Self {
            authorities: given
                .list("caCertificateRefs")
                .iter()
                .map(|one| core_object(one, "ConfigMap", own_namespace))
                .collect(),
            is_optional: given.text("mode") == "AllowInsecureFallback",
        })
    }
}

impl GatewayTls {
    pub(super) fn of(tls: &Value, own_namespace: &str) -> Self {
        let frontend = tls.child("frontend");
        let secret = tls.child("backend").child("clientCertificateRef");

        Self {
            default: ClientValidation::of(frontend.child("default"), own_namespace),
            ports: frontend
                .list("perPort")
                .iter()
                .map(|entry| {
                    (
                        entry.number("port"),
                        ClientValidation::of(entry.child("tls"), own_namespace),
                    )
                })
                .collect(),
            backend: if secret.is_object() {
                Some(core_object(secret, "Secret", own_namespace))
            } else {
                None
            },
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
