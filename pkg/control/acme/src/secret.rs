//! The Secrets with certificates, the ACME account, and credentials.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use svcnet_runtime::{WholeObject, lenient};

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

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Secret {
    api_version: String,
    kind: String,
    metadata: Metadata,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    secret_type: Option<String>,
    /// The values are in Base64.
    data: BTreeMap<String, String>,
    /// The remaining fields, which an update must keep.
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    uid: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
    /// The remaining fields, which an update must keep. They include the `resourceVersion`.
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Secret {
    pub(crate) fn opaque(name: &str) -> Self {
        Self {
            api_version: "v1".to_string(),
            kind: "Secret".to_string(),
            metadata: Metadata {
                name: name.to_string(),
                ..Metadata::default()
            },
            ..Self::default()
        }
    }

    pub(crate) fn tls(name: &str) -> Self {
        Self {
            secret_type: Some("kubernetes.io/tls".to_string()),
            ..Self::opaque(name)
        }
    }

    /// Converts an object of a watch. `None` if it is not a valid Secret.
    pub(crate) fn from_object(object: &WholeObject) -> Option<Self> {
        let json = serde_json::to_string(object).ok()?;
        lenient::from_str(&json).ok()
    }

    /// Whether it was read from the API server.
    pub(crate) fn is_stored(&self) -> bool {
        self.metadata.uid.is_some()
    }

    pub(crate) fn is_managed(&self) -> bool {
        self.foreign_reason().is_none()
    }

    /// Why svcnet must not overwrite it, if so.
    pub(crate) fn foreign_reason(&self) -> Option<&'static str> {
        let annotations = &self.metadata.annotations;
        if CERT_MANAGER.iter().any(|name| annotations.contains_key(*name)) {
            return Some(
                "svcnet does not manage it, and cert-manager recreates it as long as its Certificate exists",
            );
        }
        if value_or_empty(&self.metadata.labels, LABEL_MANAGED) != "true" {
            return Some("it exists, and svcnet does not manage it");
        }

        None
    }

    /// The directory URL of the issuing CA.
    pub(crate) fn server(&self) -> &str {
        value_or_empty(&self.metadata.annotations, ANNOTATION_SERVER)
    }

    pub(crate) fn has_private_key(&self) -> bool {
        !value_or_empty(&self.data, KEY_PRIVATE_KEY).is_empty()
    }

    /// The certificate chain, in PEM.
    pub(crate) fn chain(&self) -> Vec<u8> {
        self.data(KEY_CHAIN)
    }

    /// Decodes an entry. A missing or invalid one is empty.
    pub(crate) fn data(&self, key: &str) -> Vec<u8> {
        STANDARD
            .decode(value_or_empty(&self.data, key))
            .unwrap_or_default()
    }

    /// Decodes an entry as text, without the byte-order mark and the line break that `--from-file` keeps.
    pub(crate) fn text(&self, key: &str) -> String {
        let bytes = self.data(key);
        let text =
            svcnet_text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
        text.trim().to_string()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.data.keys().map(String::as_str)
    }

    /// A value that changes with the entries, and reveals nothing about them.
    pub(crate) fn version(&self) -> &str {
        let version = self.metadata.other.get("resourceVersion");
        version.and_then(Value::as_str).unwrap_or_default()
    }

    /// Stores a certificate, and marks the Secret as managed.
    pub(crate) fn set_certificate(&mut self, server: &str, chain: &str, private_key: &str) {
        let metadata = &mut self.metadata;
        metadata.labels.insert(LABEL_MANAGED.into(), "true".into());
        metadata
            .annotations
            .insert(ANNOTATION_SERVER.into(), server.into());

        self.set_data(KEY_CHAIN, chain.as_bytes());
        self.set_data(KEY_PRIVATE_KEY, private_key.as_bytes());
    }

    pub(crate) fn set_data(&mut self, key: &str, content: &[u8]) {
        self.data.insert(key.to_string(), STANDARD.encode(content));
    }
}

fn value_or_empty<'a>(map: &'a BTreeMap<String, String>, key: &str) -> &'a str {
    map.get(key).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_secret_that_cert_manager_has_taken_over_is_reported_as_such() {
        let mut secret = Secret::tls("web");
        assert!(!secret.foreign_reason().unwrap().contains("cert-manager"));

        secret.set_certificate("https://ca.test", "chain", "key");
        assert!(secret.is_managed());

        let annotations = &mut secret.metadata.annotations;
        annotations.insert("cert-manager.io/certificate-name".into(), "web".into());
        assert!(secret.foreign_reason().unwrap().contains("cert-manager"));
    }

    #[test]
    fn a_new_certificate_keeps_all_other_fields() {
        let stored = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": "web",
                "uid": "1",
                "resourceVersion": "7",
                "labels": {"app": "web"},
            },
            "type": "kubernetes.io/tls",
            "immutable": false,
            "data": {"ca.crt": "Y2E="},
        });
        let mut secret: Secret = lenient::from_str(&stored.to_string()).unwrap();

        secret.set_certificate("https://ca.test", "chain", "key");

        let mut expected = stored;
        expected["metadata"]["labels"][LABEL_MANAGED] = json!("true");
        expected["metadata"]["annotations"] = json!({ANNOTATION_SERVER: "https://ca.test"});
        expected["data"][KEY_CHAIN] = json!("Y2hhaW4=");
        expected["data"][KEY_PRIVATE_KEY] = json!("a2V5");
        assert_eq!(json!(secret), expected);
    }
}
