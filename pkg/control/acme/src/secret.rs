//! The Secrets with certificates and with the ACME account.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

/// Marks the Secrets that svcnet may overwrite.
pub(crate) const LABEL_MANAGED: &str = "svcnet.io/acme";
/// The directory URL of the CA that issued a Secret's certificate.
const ANNOTATION_SERVER: &str = "svcnet.io/acme-server";
/// The annotations that assign an Ingress, a Gateway or a Secret to cert-manager.
pub(crate) const CERT_MANAGER: [&str; 3] = [
    "cert-manager.io/issuer",
    "cert-manager.io/cluster-issuer",
    "cert-manager.io/certificate-name",
];
const KEY_CHAIN: &str = "tls.crt";
const KEY_PRIVATE_KEY: &str = "tls.key";

/// A Secret as raw JSON, so that an update keeps all other fields.
pub(crate) struct Secret(pub(crate) Value);

impl Secret {
    pub(crate) fn opaque(name: &str) -> Self {
        Self(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}))
    }

    pub(crate) fn tls(name: &str) -> Self {
        Self(json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/tls",
            "metadata": {"name": name},
        }))
    }

    /// Whether it was read from the API server.
    pub(crate) fn is_stored(&self) -> bool {
        !self.get(&["metadata", "uid"]).is_null()
    }

    pub(crate) fn is_managed(&self) -> bool {
        let is_delegated = CERT_MANAGER
            .iter()
            .any(|name| !self.get(&["metadata", "annotations", name]).is_null());
        self.text(&["metadata", "labels", LABEL_MANAGED]) == "true" && !is_delegated
    }

    /// The directory URL of the issuing CA.
    pub(crate) fn server(&self) -> &str {
        self.text(&["metadata", "annotations", ANNOTATION_SERVER])
    }

    pub(crate) fn has_private_key(&self) -> bool {
        !self.text(&["data", KEY_PRIVATE_KEY]).is_empty()
    }

    /// The certificate chain, in PEM.
    pub(crate) fn chain(&self) -> Vec<u8> {
        self.data(KEY_CHAIN)
    }

    /// Decodes an entry. A missing or invalid one is empty.
    pub(crate) fn data(&self, key: &str) -> Vec<u8> {
        STANDARD.decode(self.text(&["data", key])).unwrap_or_default()
    }

    /// Replaces all entries.
    pub(crate) fn replace_data(&mut self, entries: &[(&str, &[u8])]) {
        let mut data = Map::new();
        for (key, content) in entries {
            data.insert(key.to_string(), STANDARD.encode(content).into());
        }
        self.set(&["data"], data.into());
    }

    /// Stores a certificate, and marks the Secret as managed.
    pub(crate) fn set_certificate(&mut self, server: &str, chain: &str, private_key: &str) {
        self.set(&["metadata", "labels", LABEL_MANAGED], "true".into());
        self.set(&["metadata", "annotations", ANNOTATION_SERVER], server.into());
        self.set(&["data", KEY_CHAIN], STANDARD.encode(chain).into());
        self.set(&["data", KEY_PRIVATE_KEY], STANDARD.encode(private_key).into());
    }

    fn text(&self, path: &[&str]) -> &str {
        self.get(path).as_str().unwrap_or_default()
    }

    /// Returns `null` for a missing field.
    fn get(&self, path: &[&str]) -> &Value {
        path.iter().fold(&self.0, |value, key| &value[key])
    }

    /// Creates the parent objects that are missing.
    fn set(&mut self, path: &[&str], value: Value) {
        let mut field = &mut self.0;
        for key in path {
            field = &mut field[key];
        }
        *field = value;
    }
}
