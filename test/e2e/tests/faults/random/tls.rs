//! The certificates of the lab's sites, and a client that verifies them.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use svcnet_e2e::Lab;
use svcnet_e2e::lived_in::NAMESPACE;

/// A CA for the certificates that an administrator provides.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

impl Authority {
    pub(super) fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "shops");
        let key = KeyPair::generate().unwrap();
        Self {
            certificate: parameters.self_signed(&key).unwrap().der().clone(),
            issuer: Issuer::new(parameters, key),
        }
    }

    pub(super) fn secret(&self, name: &str, host: &str) -> Value {
        self.signed_secret(name, &CertificateParams::new([host.to_string()]).unwrap())
    }

    pub(super) fn expired_secret(&self, name: &str, host: &str) -> Value {
        let mut parameters = CertificateParams::new([host.to_string()]).unwrap();
        parameters.not_after = rcgen::date_time_ymd(2020, 1, 2);
        self.signed_secret(name, &parameters)
    }

    fn signed_secret(&self, name: &str, parameters: &CertificateParams) -> Value {
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name},
            "type": "kubernetes.io/tls",
            "stringData": {"tls.crt": certificate.pem(), "tls.key": key.serialize_pem()},
        })
    }

    /// A client that trusts this CA, the fixture's ACME CA, and the cluster's.
    pub(super) fn client(&self, lab: &Lab) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        for (object, template) in [
            ("secret/blog-tls", r#"{{index .data "tls.crt" | base64decode}}"#),
            ("configmap/kube-root-ca.crt", r#"{{index .data "ca.crt"}}"#),
        ] {
            let output = format!("--output=go-template={template}");
            let chain = lab.kubectl(&["get", "--namespace", NAMESPACE, object, &output]);
            let issuer = CertificateDer::pem_slice_iter(chain.text().as_bytes()).last();
            roots.add(issuer.unwrap().unwrap()).unwrap();
        }

        let mut config = ClientConfig::builder_with_provider(svcnet_tls::ring_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        // A resumed session would not show the certificate.
        config.resumption = rustls::client::Resumption::disabled();
        Arc::new(config)
    }
}
