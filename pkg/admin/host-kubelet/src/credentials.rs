//! A client-go credential plugin (`client.authentication.k8s.io/v1`) that gives the kubelet the credentials
//! of the local agent, which renews them.

use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use kube::config::Kubeconfig;
use secrecy::ExposeSecret as _;
use serde_json::{Value, json};
use svcnet_runtime::{kubeconfig, renew};

/// How long the kubelet caches a certificate. The agent renews certificates months before they expire.
const CACHE_TTL: SignedDuration = SignedDuration::from_hours(1);

/// A certificate and its private key, in PEM.
struct Identity {
    certificate: String,
    key: String,
}

/// Returns the ExecCredential for the kubelet.
pub fn of_agent(path: &Path) -> anyhow::Result<Value> {
    let config = kubeconfig::read(path).with_context(|| path.display().to_string())?;
    let identity = client_identity(&config)
        .with_context(|| format!("{} contains no client certificate", path.display()))?;

    // If a clock that is far ahead is corrected, the cache must not outlast the certificate. Until then, the
    // kubelet runs this plugin for every request.
    let expiry = match renew::expired_at(path) {
        Some(expiry) => expiry,
        None => Timestamp::now().checked_add(CACHE_TTL)?,
    };
    Ok(json!({
        "apiVersion": "client.authentication.k8s.io/v1",
        "kind": "ExecCredential",
        "status": {
            "clientCertificateData": identity.certificate,
            "clientKeyData": identity.key,
            "expirationTimestamp": expiry.to_string(),
        },
    }))
}

/// The identity of the first user.
fn client_identity(config: &Kubeconfig) -> Option<Identity> {
    let user = config.auth_infos.first()?.auth_info.as_ref()?;
    let encoded_certificate = user.client_certificate_data.as_ref()?;
    let encoded_key = user.client_key_data.as_ref()?;

    let certificate = pem(encoded_certificate)?;
    let key = pem(encoded_key.expose_secret())?;
    Some(Identity { certificate, key })
}

fn pem(base64: &str) -> Option<String> {
    let bytes = STANDARD.decode(base64).ok()?;
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded_pem(label: &str) -> String {
        STANDARD.encode(format!("-----BEGIN {label}-----\nYWJj\n-----END {label}-----\n"))
    }

    #[test]
    fn the_kubelet_gets_the_certificate_and_key_as_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");
        let certificate = encoded_pem("CERTIFICATE");
        let key = encoded_pem("PRIVATE KEY");

        let text = format!(
            "\
current-context: c
clusters:
- name: c
  cluster:
    server: a
contexts:
- name: c
  context:
    cluster: c
    user: u
users:
- name: u
  user:
    client-certificate-data: {certificate}
    client-key-data: {key}
"
        );

        std::fs::write(&path, text).unwrap();

        let status = of_agent(&path).unwrap()["status"].clone();

        let certificate = status["clientCertificateData"].as_str().unwrap();
        assert!(certificate.starts_with("-----BEGIN CERTIFICATE-----\n"));

        let key = status["clientKeyData"].as_str().unwrap();
        assert!(key.starts_with("-----BEGIN PRIVATE KEY-----\n"));

        let expiry: Timestamp = status["expirationTimestamp"].as_str().unwrap().parse().unwrap();
        assert!(expiry > Timestamp::now());
    }
}
