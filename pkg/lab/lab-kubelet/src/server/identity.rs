//! TLS for the kubelet port. The node presents the certificate with which it joined the cluster, and the same
//! CA verifies clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::config::{AuthInfo, Config, KubeConfigOptions};
use rustls::RootCertStore;
use rustls::server::{NoServerSessionStorage, ServerConfig, WebPkiClientVerifier};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use secrecy::ExposeSecret as _;
use svcnet_runtime::clock::Lenient;
use svcnet_runtime::kubeconfig;
use svcnet_sync::Mutex;
use tokio_rustls::TlsAcceptor;

#[derive(Debug)]
pub(super) struct Identity {
    kubeconfig: PathBuf,
    /// The last valid configuration, used while the file is missing or incomplete.
    last: Mutex<Arc<ServerConfig>>,
}

impl Identity {
    pub(super) async fn open(kubeconfig: &Path) -> anyhow::Result<Self> {
        let config = server_config(kubeconfig)
            .await
            .with_context(|| format!("cannot use the certificate in {}", kubeconfig.display()))?;

        Ok(Self {
            kubeconfig: kubeconfig.to_path_buf(),
            last: Mutex::new(config),
        })
    }

    /// Returns the acceptor for the next connection. Connections are rare, so the file is read for each: a
    /// renewed certificate needs no restart.
    pub(super) async fn acceptor(&self) -> TlsAcceptor {
        let config = server_config(&self.kubeconfig).await;
        let mut last = self.last.lock();
        if let Ok(config) = config {
            *last = config;
        }
        last.clone().into()
    }
}

/// Requests a client certificate without requiring one, so that a client without one gets a response.
async fn server_config(path: &Path) -> anyhow::Result<Arc<ServerConfig>> {
    let kubeconfig = kubeconfig::read(path)?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;

    let mut roots = RootCertStore::empty();
    for authority in config.root_cert.context("it contains no CA certificate")? {
        roots.add(authority.into())?;
    }

    let (certificates, key) = pair(&config.auth_info)?;
    let provider = Arc::new(svcnet_tls::ring_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
        .build()?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(Lenient::new(clients)))
        .with_single_cert(certificates, key)?;

    // Each connection has its own configuration, so no session could be resumed.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// The certificate of a user with its chain, and its key.
pub(super) fn pair(
    user: &AuthInfo,
) -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let certificate = user
        .client_certificate_data
        .as_ref()
        .context("it has no client certificate")?;
    let certificate = STANDARD.decode(certificate)?;
    let key = user.client_key_data.as_ref().context("it has no client key")?;
    let key = STANDARD.decode(key.expose_secret())?;

    let certificates = CertificateDer::pem_slice_iter(&certificate).collect::<Result<_, _>>()?;
    Ok((certificates, PrivateKeyDer::from_pem_slice(&key)?))
}
