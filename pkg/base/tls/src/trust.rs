//! Which certificates a client accepts.

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::PROVIDER;

/// A policy for the certificates of servers.
pub trait Trust: Debug + Send + Sync + 'static {
    /// Accepts or rejects a certificate. `name` is the server that the client wants to reach.
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error>;
}

/// Accepts any certificate. Used for pods, whose certificates are signed by CAs that svcnet does not know.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Unverified;

impl Trust for Unverified {
    fn verify(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<(), Error> {
        Ok(())
    }
}

/// Accepts a valid certificate from one of these CAs that covers the server's name.
impl Trust for RootCertStore {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_chain(&parsed, self, intermediates, now)?;
        verify_server_name(&parsed, name)
    }
}

impl<T: Trust> Trust for Arc<T> {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        T::verify(self, certificate, intermediates, name, now)
    }
}

/// Verifies the issuer, validity period and purpose of a server's certificate. The caller verifies its name.
pub fn verify_chain(
    certificate: &ParsedCertificate<'_>,
    roots: &RootCertStore,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(certificate, roots, intermediates, now, algorithms)
}

/// Reads the host's CAs from the disk. The result is empty if there are none.
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}
