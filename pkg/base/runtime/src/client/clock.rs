//! Verifies certificates on a host whose clock may be wrong: a small board without a battery starts in 1970,
//! or at the time of its last shutdown, and cannot set its clock while it is offline.
//!
//! The cluster's CA backdates certificates and never postdates them. So if one of its certificates is "not
//! valid yet", the clock is behind, and the certificate's validity has already begun. It is then verified as
//! of that moment, with all other checks: signature, names, purpose and expiry.
//!
//! This accepts only certificates that a host with a correct clock would accept too, except for expired ones,
//! as on any host whose clock is behind. It applies only to svcnet's own CAs. With another CA in the
//! kubeconfig, a certificate that is not valid yet is rejected with a message about the clock.
//!
//! If an API server's certificate seems expired, this host's clock is ahead or the server's is behind, since
//! a server renews it by its own clock. It is accepted too: its key is stored next to the CA's key, so its
//! expiry protects nothing. Whether an expired client certificate is accepted is up to the server
//! ([`Extensions`]).

use std::fmt::Debug;
use std::sync::{Arc, Once};

use jiff::Timestamp;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest as _, Sha256};
use svcnet_tls::Trust;

use crate::client::node_kubeconfig::NODE_PREFIX;

/// The prefix of the common names of svcnet's CAs.
pub const AUTHORITY_NAME: &str = "svcnet-ca@";

/// The common name in the certificates of API servers.
pub const SERVER_NAME: &str = "svcnet-apiserver";

/// Returns the error message for a clock that is behind. It contains only the date, so it is stable for a
/// day.
pub(crate) fn clock_behind_message() -> String {
    let today = Timestamp::now().strftime("%Y-%m-%d");
    format!("this host's clock says {today}, before the certificate becomes valid: set the clock")
}

/// Verifies at the current time, or if the clock is behind, at the beginning of the certificate's validity. A
/// certificate that `is_extended` is verified at the end of its validity once that has passed.
fn verify_with_clock_skew<T>(
    now: UnixTime,
    is_extended: impl Fn() -> bool,
    verify: impl Fn(UnixTime) -> Result<T, rustls::Error>,
) -> Result<T, rustls::Error> {
    static REPORTED: Once = Once::new();

    match verify(now) {
        Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
            not_before, ..
        })) => {
            let verified = verify(not_before)?;
            REPORTED.call_once(|| {
                let today = Timestamp::now().strftime("%Y-%m-%d");
                tracing::warn!(
                    "this host's clock says {today}, before the cluster's certificates become valid: set \
                     the clock. They are accepted until then"
                );
            });
            Ok(verified)
        }
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))
            if is_extended() =>
        {
            verify(not_after)
        }
        result => result,
    }
}

pub(crate) fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_string)
}

fn is_own_authority(der: &[u8]) -> bool {
    common_name(der).is_some_and(|name| name.starts_with(AUTHORITY_NAME))
}

/// Verifies the servers of a cluster.
#[derive(Debug)]
pub(crate) enum ServerVerifier {
    Roots(Arc<RootCertStore>),
    /// Trusts the CA in a server's chain whose certificate has this SHA-256 hash.
    Pinned([u8; 32]),
}

impl ServerVerifier {
    /// `None` unless svcnet created all of these CAs.
    pub(crate) fn from_roots(authorities: &[Vec<u8>]) -> Option<Self> {
        if authorities.is_empty() || !authorities.iter().all(|der| is_own_authority(der)) {
            return None;
        }

        root_store(authorities.iter().map(|der| der.clone().into()))
            .ok()
            .map(Self::Roots)
    }
}

fn root_store(
    authorities: impl Iterator<Item = CertificateDer<'static>>,
) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority)?;
    }

    Ok(Arc::new(roots))
}

impl Trust for ServerVerifier {
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let roots = match self {
            Self::Roots(roots) => roots.clone(),
            Self::Pinned(sha256) => {
                let authority = intermediates
                    .iter()
                    .find(|der| Sha256::digest(der)[..] == *sha256)
                    .ok_or(CertificateError::UnknownIssuer)?;
                root_store([authority.clone().into_owned()].into_iter())?
            }
        };

        // A kubelet's certificate may cover an address that a server has acquired since it was issued.
        let subject = common_name(end_entity).unwrap_or_default();
        if subject.starts_with(NODE_PREFIX) {
            return Err(CertificateError::InvalidPurpose.into());
        }

        verify_with_clock_skew(
            now,
            || subject == SERVER_NAME,
            |now| roots.verify(end_entity, intermediates, server_name, now),
        )
    }
}

/// Decides which client certificates are valid beyond their date.
pub trait Extensions: Debug + Send + Sync {
    /// Whether `certificate` is accepted after its expiry. It has not been verified yet.
    fn is_extended(&self, certificate: &CertificateDer<'_>) -> bool;
}

/// Verifies client certificates of the cluster's own CA.
#[derive(Debug)]
pub struct Lenient {
    verifier: Arc<dyn ClientCertVerifier>,
    extensions: Option<Arc<dyn Extensions>>,
}

impl Lenient {
    pub fn new(verifier: Arc<dyn ClientCertVerifier>) -> Self {
        Self {
            verifier,
            extensions: None,
        }
    }

    #[must_use]
    pub fn with_extensions(self, extensions: Arc<dyn Extensions>) -> Self {
        Self {
            extensions: Some(extensions),
            ..self
        }
    }

    fn is_extended(&self, certificate: &CertificateDer<'_>) -> bool {
        self.extensions
            .as_ref()
            .is_some_and(|extensions| extensions.is_extended(certificate))
    }
}

impl ClientCertVerifier for Lenient {
    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        verify_with_clock_skew(
            now,
            || self.is_extended(end_entity),
            |now| self.verifier.verify_client_cert(end_entity, intermediates, now),
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    /// A CA, and a server certificate signed by it that is valid in 2026.
    fn certificates(authority: &str) -> (Vec<u8>, CertificateDer<'static>) {
        certificates_of(authority, "other")
    }

    fn certificates_of(authority: &str, subject: &str) -> (Vec<u8>, CertificateDer<'static>) {
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, authority);
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();

        let mut server = CertificateParams::new(vec!["box".to_string()]).unwrap();
        server.distinguished_name.push(DnType::CommonName, subject);
        server.not_before = rcgen::date_time_ymd(2026, 1, 1);
        server.not_after = rcgen::date_time_ymd(2027, 1, 1);
        let server = server.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
        (ca.der().to_vec(), server.der().clone())
    }

    fn year(year: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600 + 86_400))
    }

    fn verify(
        verifier: &ServerVerifier,
        certificate: &CertificateDer<'_>,
        name: &'static str,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let name = ServerName::try_from(name).unwrap();
        verifier.verify(certificate, &[], &name, now)
    }

    #[test]
    fn certificates_are_accepted_while_the_clock_is_behind() {
        let (ca, server) = certificates("svcnet-ca@1");
        let verifier = ServerVerifier::from_roots(&[ca]).unwrap();

        assert!(verify(&verifier, &server, "box", year(1970)).is_ok());
        assert!(verify(&verifier, &server, "box", year(2026)).is_ok());

        // Everything else is still checked.
        assert!(verify(&verifier, &server, "other", year(1970)).is_err());
        assert!(verify(&verifier, &server, "box", year(2028)).is_err());
    }

    #[test]
    fn an_api_server_is_accepted_while_the_clock_is_ahead() {
        let (ca, server) = certificates_of("svcnet-ca@1", SERVER_NAME);
        let (_, foreign) = certificates_of("svcnet-ca@1", SERVER_NAME);
        let pinned = ServerVerifier::Pinned(Sha256::digest(&ca).into());
        let chain = [CertificateDer::from(ca.clone())];

        let name = ServerName::try_from("box").unwrap();
        let other_name = ServerName::try_from("other").unwrap();
        let now = year(2060);

        for verifier in [ServerVerifier::from_roots(&[ca]).unwrap(), pinned] {
            assert!(verifier.verify(&server, &chain, &name, now).is_ok());
            assert!(verifier.verify(&server, &chain, &other_name, now).is_err());
            assert!(verifier.verify(&foreign, &chain, &name, now).is_err());
        }
    }

    #[test]
    fn a_kubelet_is_not_accepted_as_an_api_server() {
        let (ca, kubelet) = certificates_of("svcnet-ca@1", "system:node:box");
        let verifier = ServerVerifier::from_roots(&[ca]).unwrap();
        let name = ServerName::try_from("box").unwrap();
        let verified = verifier.verify(&kubelet, &[], &name, year(2026));
        assert_eq!(verified.unwrap_err(), CertificateError::InvalidPurpose.into());
    }

    #[test]
    fn certificates_of_other_authorities_get_no_leniency() {
        let (ca, _) = certificates("kubernetes");
        assert!(ServerVerifier::from_roots(&[ca]).is_none());

        let (ca, _) = certificates("svcnet-ca@1");
        let (_, server) = certificates("svcnet-ca@1");
        let name = ServerName::try_from("box").unwrap();
        let verifier = ServerVerifier::from_roots(&[ca]).unwrap();
        assert!(verifier.verify(&server, &[], &name, year(1970)).is_err());
    }
}
