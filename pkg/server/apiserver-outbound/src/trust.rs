//! Verifies the certificates of webhooks and extension API servers.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::{Resumption, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use svcnet_apiserver_auth::pki::common_name;
use svcnet_http_client::internet::trusted_roots;
use svcnet_tls::{Unverified, client_config, verify_chain};

/// The host's CAs, loaded by the first connection that needs them.
static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| Arc::new(trusted_roots()));

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Trust {
    System,
    /// Certificates in PEM.
    Bundle(Arc<[u8]>),
    Any,
}

#[derive(Debug)]
struct Verifier {
    roots: Arc<RootCertStore>,
    /// Go accepts a certificate of the bundle as the server's own, even if it is a CA's, as those from
    /// `openssl req -x509` are. webpki does not.
    pinned: Vec<CertificateDer<'static>>,
}

impl Trust {
    pub(super) fn of(bundle: &[u8]) -> Self {
        if bundle.is_empty() {
            Self::System
        } else {
            Self::Bundle(bundle.into())
        }
    }

    pub(super) fn client_config(
        &self,
        identity: Option<Arc<CertifiedKey>>,
    ) -> Result<Arc<ClientConfig>, super::Error> {
        let mut config = match self {
            Self::Any => client_config(Unverified::default(), identity),
            Self::System => client_config(Verifier::of_system(), identity),
            Self::Bundle(pem) => client_config(Verifier::of_bundle(pem)?, identity),
        };

        // The configuration serves one connection.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

impl Verifier {
    fn of_system() -> Self {
        Self {
            roots: SYSTEM_ROOTS.clone(),
            pinned: Vec::new(),
        }
    }

    fn of_bundle(pem: &[u8]) -> Result<Self, super::Error> {
        let pinned: Vec<_> = CertificateDer::pem_slice_iter(pem)
            .map_while(Result::ok)
            .collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.iter().cloned());
        if roots.is_empty() {
            return Err(super::Error::new(
                "unable to load root certificates: unable to parse bytes as PEM block",
            ));
        }

        Ok(Self {
            roots: Arc::new(roots),
            pinned,
        })
    }
}

impl svcnet_tls::Trust for Verifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.pinned.iter().any(|pinned| pinned[..] == certificate[..]) {
            check_validity(certificate, now)?;
        } else {
            verify_chain(&parsed, &self.roots, intermediates, now)?;
            reject_kubelet(certificate)?;
        }

        verify_server_name(&parsed, server_name)
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);

    let validity = parsed.validity();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Rejects a kubelet's serving certificate: any node can get one from the cluster's CA for an address outside
/// the cluster.
fn reject_kubelet(certificate: &[u8]) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;

    let name = common_name(parsed.subject()).unwrap_or_default();
    let issuer = common_name(parsed.issuer()).unwrap_or_default();
    if name.starts_with("system:node:") && issuer.starts_with("svcnet-ca") {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Describes a failed handshake. The most common cause has Go's message, which troubleshooting guides quote.
pub(super) fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority".to_string()
        }
        Some(Error::InvalidCertificate(reason)) => format!("tls: failed to verify certificate: {reason}"),
        _ => format!("tls: {error}"),
    }
}
