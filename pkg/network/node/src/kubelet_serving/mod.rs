//! The serving certificate of the kubelet that `svcnet kubelet` starts.
//!
//! The kubelet reads its certificate and key from one file. `svcnet kubelet` creates the file, with a
//! self-signed certificate if the API issues none ([`configure`]). While the file exists, the agent keeps a
//! certificate from the cluster's CA in it ([`Renewal`]).
//!
//! The kubelet reloads the file when it changes. Before 1.36, it does so only for clients that send a server
//! name: those that connect to an address, such as metrics-server, get the certificate with which it started.

mod certificate;
mod renewal;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::{Map, Value};
use svcnet_files::PRIVATE;
use tokio::time::timeout;

use self::certificate::Certificate;
pub use self::renewal::Renewal;
use self::renewal::{DesiredCertificate, Renewer};

/// Where a kubelet without a configured certificate looks for one, and otherwise generates one.
const DEFAULT_DIRECTORY: &str = "/var/lib/kubelet/pki";
/// How long the start of the kubelet waits for a certificate.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The fields of a KubeletConfiguration with the paths of the certificate and of its key.
const FILE_FIELDS: [&str; 2] = ["tlsCertFile", "tlsPrivateKeyFile"];

/// The fields of a KubeletConfiguration with which a user provides the certificate.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TlsSettings {
    tls_cert_file: Option<String>,
    tls_private_key_file: Option<String>,
    #[serde(rename = "serverTLSBootstrap")]
    server_tls_bootstrap: Option<bool>,
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet/serving.pem")
}

/// Adds the certificate to `config`, the user's fields of the KubeletConfiguration, unless the user provides
/// one. `kubeconfig` has the node's certificate.
pub async fn configure(
    config: Value,
    data_dir: &Path,
    kubeconfig: &Path,
    node: &str,
    addresses: &[IpAddr],
) -> anyhow::Result<Value> {
    let config = configure_with(config, data_dir, node, Path::new(DEFAULT_DIRECTORY))?;

    // The kubelet must start while the API is down. The agent retries, and logs the failure.
    let mut renewer = Renewer::new(node, data_dir, kubeconfig);
    let desired = DesiredCertificate::new(addresses.iter().copied());
    _ = timeout(START_TIMEOUT, renewer.check(&desired)).await;
    Ok(config)
}

fn configure_with(config: Value, data_dir: &Path, node: &str, defaults: &Path) -> anyhow::Result<Value> {
    let path = std::path::absolute(path(data_dir))?;
    let previous = default_pair(defaults);
    let is_user_provided = previous
        .as_ref()
        .is_some_and(|(_, certificate)| !certificate.is_generated_by_kubelet());
    if is_user_provided || is_configured(&config) {
        svcnet_files::remove(&path).with_context(|| format!("remove {}", path.display()))?;
        return Ok(config);
    }

    if Certificate::read(&path).is_none() {
        // Reuse the previous certificate: servers of earlier releases issue none, and have pinned its
        // fingerprint.
        let pair = match previous {
            Some((pair, _)) => pair,
            None => self_signed(node)?,
        };
        svcnet_files::replace(&path, pair.as_bytes(), PRIVATE)
            .with_context(|| format!("write {}", path.display()))?;
    }

    let mut fields = match config {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };
    for field in FILE_FIELDS {
        fields.insert(field.to_string(), path.to_string_lossy().into());
    }
    Ok(Value::Object(fields))
}

fn is_configured(config: &Value) -> bool {
    let settings = TlsSettings::deserialize(config).unwrap_or_default();
    settings.tls_cert_file.is_some_and(|file| !file.is_empty())
        || settings.tls_private_key_file.is_some_and(|file| !file.is_empty())
        || settings.server_tls_bootstrap == Some(true)
}

/// The certificate that the kubelet would use by default, and its PEM with the key.
fn default_pair(directory: &Path) -> Option<(String, Certificate)> {
    let chain = fs::read_to_string(directory.join("kubelet.crt")).ok()?;
    let key = fs::read_to_string(directory.join("kubelet.key")).ok()?;
    let pair = format!("{chain}\n{key}");
    let certificate = Certificate::parse(pair.as_bytes())?;
    Some((pair, certificate))
}

fn self_signed(node: &str) -> anyhow::Result<String> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("create a key")?;
    let certificate = rcgen::CertificateParams::new([node.to_string()])
        .and_then(|params| params.self_signed(&key))
        .context("create a certificate")?;
    Ok(certificate.pem() + &key.serialize_pem())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;

    use super::*;

    fn write_default_pair(directory: &Path, subject: &str) -> String {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, subject);
        let pem = params.self_signed(&key).unwrap().pem();
        fs::write(directory.join("kubelet.crt"), &pem).unwrap();
        fs::write(directory.join("kubelet.key"), key.serialize_pem()).unwrap();
        pem
    }

    /// `directory` is both the data directory and the kubelet's default directory.
    fn configure_in(directory: &Path, config: Value) -> Value {
        configure_with(config, directory, "n1", directory).unwrap()
    }

    /// Asserts that the configuration gets svcnet's file, and returns the file's content.
    fn configured_pair(directory: &Path) -> String {
        let file = path(directory);
        let config = configure_in(directory, json!({"maxPods": 1}));
        assert_eq!(
            config,
            json!({"maxPods": 1, "tlsCertFile": file, "tlsPrivateKeyFile": file})
        );

        fs::read_to_string(&file).unwrap()
    }

    #[test]
    fn the_kubelet_always_has_a_certificate_to_start_with() {
        let dir = tempfile::tempdir().unwrap();
        let file = path(dir.path());

        let first = configured_pair(dir.path());
        assert_eq!(configured_pair(dir.path()), first);

        fs::write(&file, &first[..first.len() - 40]).unwrap();
        assert!(Certificate::parse(configured_pair(dir.path()).as_bytes()).is_some());

        fs::remove_file(&file).unwrap();
        let generated = write_default_pair(dir.path(), "n1@1767225600");
        assert!(configured_pair(dir.path()).starts_with(&generated));
    }

    #[test]
    fn a_certificate_of_the_user_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        for config in [json!({"tlsCertFile": "/a"}), json!({"serverTLSBootstrap": true})] {
            configure_in(dir.path(), json!({}));
            assert_eq!(configure_in(dir.path(), config.clone()), config);
            assert!(!path(dir.path()).exists());
        }

        write_default_pair(dir.path(), "n1.example");
        assert_eq!(configure_in(dir.path(), json!({})), json!({}));
    }
}
