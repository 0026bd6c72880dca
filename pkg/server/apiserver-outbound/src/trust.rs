//! Verifies the certificates of webhooks and extension API servers.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::ring::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use svcnet_apiserver_auth::pki::common_name;
use svcnet_runtime::any_certificate::AnyCertificate;

/// The host's CAs, loaded by the first connection that needs them.
static SYSTEM: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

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
    algorithms: WebPkiSupportedAlgorithms,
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
        let provider = Arc::new(default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let verifier: Arc<dyn ServerCertVerifier> = match self {
            Self::Any => Arc::new(AnyCertificate::new(provider.clone())),
            Self::System => Arc::new(Verifier {
                roots: SYSTEM.clone(),
                pinned: Vec::new(),
                algorithms,
            }),
            Self::Bundle(pem) => Arc::new(Verifier::of_bundle(pem, algorithms)?),
        };

        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| super::Error(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match identity {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        };
        // The configuration serves one connection.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

impl Verifier {
    fn of_bundle(pem: &[u8], algorithms: WebPkiSupportedAlgorithms) -> Result<Self, super::Error> {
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
            algorithms,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.pinned.iter().any(|pinned| pinned[..] == certificate[..]) {
            check_validity(certificate, now)?;
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
            refuse_kubelet(certificate)?;
        }

        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);

    match parsed.validity() {
        validity if now < validity.not_before.timestamp() => Err(CertificateError::NotValidYet),
        validity if now > validity.not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Any node can get a certificate from the cluster's CA for an address outside the cluster.
fn refuse_kubelet(certificate: &[u8]) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;

    let name = common_name(parsed.subject()).unwrap_or_default();
    let issuer = common_name(parsed.issuer()).unwrap_or_default();
    if name.starts_with("system:node:") && issuer.starts_with("svcnet-ca") {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Describes a failed handshake. The commonest cause has Go's words, which troubleshooting guides quote.
pub(super) fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority".to_string()
        }
        Some(Error::InvalidCertificate(why)) => format!("tls: failed to verify certificate: {why}"),
        _ => format!("tls: {error}"),
    }
}
