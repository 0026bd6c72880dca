//! `spec.tls` of a Gateway: how it validates client certificates, and the certificate that it presents to
//! backends.

use std::collections::BTreeMap;

use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::types::ObjectKey;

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

impl GatewayTls {
    pub(super) fn of(tls: &Value, own_namespace: &str) -> Self {
        let validation = |given: &Value| {
            let given = given.get("validation").filter(|given| given.is_object())?;
            let authorities = given.list("caCertificateRefs").iter();
            Some(ClientValidation {
                authorities: authorities
                    .map(|one| core_object(one, "ConfigMap", own_namespace))
                    .collect(),
                is_optional: given.text("mode") == "AllowInsecureFallback",
            })
        };
        let ports = tls["frontend"].list("perPort").iter();
        let backend = Some(&tls["backend"]["clientCertificateRef"]).filter(|secret| secret.is_object());
        Self {
            default: validation(&tls["frontend"]["default"]),
            ports: ports
                .map(|entry| (entry.number("port"), validation(&entry["tls"])))
                .collect(),
            backend: backend.map(|secret| core_object(secret, "Secret", own_namespace)),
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
