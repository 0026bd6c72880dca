//! Presents the client certificate of a kubeconfig, which is read again for each connection, so that a
//! renewed one needs no restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::config::{AuthInfo, Kubeconfig};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use secrecy::ExposeSecret as _;
use svcnet_sync::Mutex;

use crate::client::kubeconfig::{self, certificate_pem, current_user};

#[derive(Debug)]
pub(crate) struct ClientIdentity {
    path: PathBuf,
    /// The last certificate that was read. It is presented while the file is missing or incomplete.
    last: Mutex<Arc<CertifiedKey>>,
}

impl ClientIdentity {
    /// `None` if the current user has no client certificate.
    pub(crate) fn of(path: &Path, kubeconfig: &Kubeconfig) -> Option<Self> {
        let user = current_user(kubeconfig)?;
        let key = certified_key(user)?;

        Some(Self {
            path: path.to_path_buf(),
            last: Mutex::new(key),
        })
    }
}

impl ResolvesClientCert for ClientIdentity {
    /// Connections are rare and wait for the network, so reading a small file does not matter.
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let config = kubeconfig::read(&self.path).ok();
        let mut last = self.last.lock();
        if let Some(key) = config.as_ref().and_then(current_user).and_then(certified_key) {
            *last = key;
        }
        Some(last.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn certified_key(user: &AuthInfo) -> Option<Arc<CertifiedKey>> {
    let encoded_key = user.client_key_data.as_ref()?;
    let key = STANDARD.decode(encoded_key.expose_secret()).ok()?;

    let pem = certificate_pem(user)?;
    let chain = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<Vec<_>, _>>()
        .ok()?;
    let key = PrivateKeyDer::from_pem_slice(&key).ok()?;

    CertifiedKey::from_der(chain, key, &svcnet_tls::ring_provider())
        .ok()
        .map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::node_kubeconfig::NodeKubeconfig;

    fn write(path: &Path, certificate: &rcgen::CertifiedKey<rcgen::KeyPair>) {
        let kubeconfig = NodeKubeconfig {
            server: "https://127.0.0.1:9".to_string(),
            ca: String::new(),
            certificate: certificate.cert.pem(),
            key: certificate.signing_key.serialize_pem(),
        };
        kubeconfig.write(path).unwrap();
    }

    fn self_signed() -> rcgen::CertifiedKey<rcgen::KeyPair> {
        rcgen::generate_simple_self_signed(vec!["n1".to_string()]).unwrap()
    }

    fn presented_certificate(identity: &ClientIdentity) -> Vec<u8> {
        identity.resolve(&[], &[]).unwrap().cert[0].to_vec()
    }

    #[test]
    fn renewed_certificates_are_presented_and_an_unreadable_file_does_no_harm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");

        let first = self_signed();
        let second = self_signed();

        write(&path, &first);
        let identity = ClientIdentity::of(&path, &crate::client::kubeconfig::read(&path).unwrap()).unwrap();

        assert_eq!(presented_certificate(&identity), first.cert.der().to_vec());

        write(&path, &second);
        assert_eq!(presented_certificate(&identity), second.cert.der().to_vec());

        std::fs::write(&path, "kind: Config\nusers: [").unwrap();
        assert_eq!(presented_certificate(&identity), second.cert.der().to_vec());

        std::fs::remove_file(&path).unwrap();
        assert_eq!(presented_certificate(&identity), second.cert.der().to_vec());
    }

    #[test]
    fn users_without_a_certificate_have_no_identity() {
        let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
                    clusters: [{name: c, cluster: {server: 'https://127.0.0.1:9'}}]\n\
                    contexts: [{name: c, context: {cluster: c, user: u}}]\n\
                    users: [{name: u, user: {token: t}}]\n";
        let kubeconfig = Kubeconfig::from_yaml(text).unwrap();
        assert!(ClientIdentity::of(Path::new("x"), &kubeconfig).is_none());
    }
}
