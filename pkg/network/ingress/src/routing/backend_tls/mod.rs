//! TLS between the ingress and a backend: `proxy-ssl-secret`, `proxy-ssl-verify`, and BackendTLSPolicies.

mod verifier;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use anyhow::anyhow;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::default_provider;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use svcnet_runtime::any_certificate::AnyCertificate;

use crate::routing::certificate::Certificate;
use crate::routing::secret::Secret;

pub(crate) use verifier::PolicyVerifier;

/// TLS settings for backends. Requests with equal settings may share connections.
#[derive(Debug, Clone)]
pub struct BackendTls {
    id: u64,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
    /// The server name from a BackendTLSPolicy, which also requires TLS.
    pub(crate) server_name: Option<ServerName<'static>>,
}

impl BackendTls {
    /// Creates the settings for a BackendTLSPolicy. `host` is the server name to send, and `own` is the
    /// Gateway's client certificate. Returns `None` if the host is invalid.
    pub(crate) fn verified(verifier: PolicyVerifier, host: &str, own: Option<&Certificate>) -> Option<Self> {
        let mut hasher = DefaultHasher::new();
        (host, &verifier, own.map(|own| &own.key.cert)).hash(&mut hasher);

        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .ok()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key.clone()))),
            None => builder.with_no_client_auth(),
        };

        Some(Self {
            id: hasher.finish(),
            http1: with_alpn(config.clone(), b"http/1.1"),
            http2: with_alpn(config, b"h2"),
            server_name: Some(ServerName::try_from(host.to_string()).ok()?),
        })
    }

    /// The configuration for raw streams, without ALPN.
    pub(crate) fn for_streams(&self) -> Arc<ClientConfig> {
        let mut config = ClientConfig::clone(&self.http1);
        config.alpn_protocols.clear();
        Arc::new(config)
    }

    /// Fails with the reason why the Secret cannot be used.
    pub(crate) fn new(name: &str, secret: &Secret, verify: bool) -> anyhow::Result<Self> {
        let provider = Arc::new(default_provider());
        let verifier: Arc<dyn ServerCertVerifier> = if verify {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(secret.authorities.iter().cloned());
            WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone())
                .build()
                .map_err(|_| anyhow!("ca.crt contains no CA certificate"))?
        } else {
            Arc::new(AnyCertificate::new(provider.clone()))
        };

        let mut hasher = DefaultHasher::new();
        (name, &secret.version, verify).hash(&mut hasher);
        Ok(Self {
            id: hasher.finish(),
            http1: with_alpn(client_config(secret, &provider, &verifier)?, b"http/1.1"),
            http2: with_alpn(client_config(secret, &provider, &verifier)?, b"h2"),
            server_name: None,
        })
    }

    pub(crate) fn config(&self, http2: bool) -> &Arc<ClientConfig> {
        if http2 { &self.http2 } else { &self.http1 }
    }
}

fn client_config(
    secret: &Secret,
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());

    // A Secret may contain only the CA certificate.
    Ok(match &secret.certificate {
        Ok(certificate) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certificate.key.clone())))
        }
        Err(_) => builder.with_no_client_auth(),
    })
}

fn with_alpn(mut config: ClientConfig, protocol: &[u8]) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}

impl PartialEq for BackendTls {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for BackendTls {}

impl Hash for BackendTls {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id.hash(state);
    }
}
