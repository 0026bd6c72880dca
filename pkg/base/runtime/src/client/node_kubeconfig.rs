//! The kubeconfig of a node that has joined a cluster.

use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use secrecy::ExposeSecret as _;
use svcnet_files::PRIVATE;

use crate::client::clock::common_name;
use crate::client::kubeconfig::{self, certificate_pem, current_cluster, current_user};
use crate::client::servers;

/// The prefix of the user names of nodes, as in Kubernetes.
pub(crate) const NODE_PREFIX: &str = "system:node:";

/// The node in the certificate of a kubeconfig.
pub fn node_of(kubeconfig: &Path) -> Option<String> {
    let user = NodeKubeconfig::read(kubeconfig)?.user()?;
    Some(user.strip_prefix(NODE_PREFIX)?.to_string())
}

#[derive(Debug, Clone)]
pub(crate) struct NodeKubeconfig {
    /// The URLs of the servers, separated by commas.
    pub(crate) server: String,
    /// The CA certificate, as base64 of its PEM text.
    pub(crate) ca: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl NodeKubeconfig {
    /// `None` if the file contains no client certificate.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let config = kubeconfig::read(path).ok()?;
        let user = current_user(&config)?;
        let cluster = current_cluster(&config)?;
        let servers = servers::urls(&config);

        let certificate = certificate_pem(user)?;
        let encoded_key = user.client_key_data.as_ref()?;
        let key = STANDARD.decode(encoded_key.expose_secret()).ok()?;

        Some(Self {
            server: if servers.is_empty() {
                cluster.server.clone()?
            } else {
                servers.join(",")
            },
            ca: cluster.certificate_authority_data.clone()?,
            certificate: String::from_utf8(certificate).ok()?,
            key: String::from_utf8(key).ok()?,
        })
    }

    /// The user name in the certificate.
    pub(crate) fn user(&self) -> Option<String> {
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?;
        common_name(&der)
    }

    /// Replaces the file atomically, with mode 0600.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: svcnet\n\
             clusters:\n- name: svcnet\n  cluster:\n{}    certificate-authority-data: {}\n\
             contexts:\n- name: svcnet\n  context:\n    cluster: svcnet\n    user: node\n\
             users:\n- name: node\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n",
            servers::lines(&self.server),
            self.ca,
            STANDARD.encode(&self.certificate),
            STANDARD.encode(&self.key),
        );
        svcnet_files::replace(path, text.as_bytes(), PRIVATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_of_a_certificate_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");
        assert_eq!(node_of(&path), None);

        let key = rcgen::KeyPair::generate().unwrap();
        for (user, node) in [("system:node:n1.example", Some("n1.example")), ("admin", None)] {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, user);
            let certificate = params.self_signed(&key).unwrap().pem();
            let kubeconfig = NodeKubeconfig {
                server: "https://192.0.2.1:6443".to_string(),
                ca: STANDARD.encode(&certificate),
                certificate,
                key: key.serialize_pem(),
            };
            kubeconfig.write(&path).unwrap();
            assert_eq!(node_of(&path).as_deref(), node);
        }
    }
}
