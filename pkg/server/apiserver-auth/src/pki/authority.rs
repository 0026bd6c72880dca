//! The cluster's certificate authority, and the client certificates that it signs.
//!
//! The server's clock may be wrong (`clock`). Certificates are never dated ahead of it, or clients could not
//! use them before it is set. Their lifetime counts from the latest time known to have passed, or they would
//! expire when it is set. The CA certificate is valid from 1970 until at least 2045, so its hash in tokens
//! never changes.

pub(super) mod kubelet;
pub(super) mod signing_request;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use ring::hmac;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use svcnet_runtime::clock::{AUTHORITY_NAME, Extensions, Lenient};
use svcnet_sync::Mutex;
use x509_parser::certificate::{Validity, X509Certificate};
use x509_parser::x509::X509Name;

use super::clock::{self, Clock, PLAUSIBLE_TIME_MIN, Reading, TimeSource};
use super::{ca_file_error, files, hex};

/// Error context for failures to generate a key or a signature.
pub(super) const CREATE_FAILED: &str = "cannot create a certificate";

/// The name under which the server stores its client certificate for kubelets.
pub const KUBELET_CLIENT: &str = "kubelet-client";

const DAY: i64 = 24 * 60 * 60;
/// Lifetime of the CA in seconds: it must outlast the cluster.
const CA_LIFETIME: i64 = 20 * 365 * DAY;
/// A certificate is renewed when its lifetime divided by this number remains.
const RENEWAL_DIVISOR: i64 = 3;
/// Prefix of the second group in the certificate of a previously revoked subject. The revocation number
/// follows it.
const GROUP_ISSUED_AFTER: &str = "svcnet:issued-after:";
/// The OID of the attribute O. rcgen keeps one value for each `DnType`, so the second group uses a custom
/// one.
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    der: CertificateDer<'static>,
    dir: PathBuf,
    /// Lifetime of the certificates that it signs, in seconds.
    lifetime: i64,
    pub(crate) clock: Clock,
    /// Held while a client certificate and its key are read or replaced.
    client_files: Mutex<()>,
}

/// The party whose clock decides whether a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VerifiedBy {
    Server,
    /// Kubelets and kubectl, whose clocks may be right while the server's is not. The key never leaves the
    /// directory that has the CA's key, so a long validity risks nothing.
    Peers,
}

/// The validity period of a certificate that is issued now, as Unix time in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct ValidityPeriod {
    now: i64,
    start: i64,
    end: i64,
}

/// The subject of a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientName<'a> {
    /// The user, as in `system:node:n1`.
    pub(crate) user: &'a str,
    /// The group, as in `system:nodes`.
    pub(crate) group: &'a str,
}

impl<'a> ClientName<'a> {
    pub fn new(user: &'a str, group: &'a str) -> Self {
        Self { user, group }
    }
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Loads the CA from a directory, or creates one.
    pub fn open(dir: &Path, lifetime: Duration) -> anyhow::Result<Self> {
        Self::open_with(dir, lifetime, clock::system_time())
    }

    pub(super) fn open_with(dir: &Path, lifetime: Duration, time: TimeSource) -> anyhow::Result<Self> {
        if !Self::exists(dir)? {
            Self::create(dir, time().now)?;
        }

        let CaFiles { pem, der, issuer } = load(dir)?;
        Ok(Self {
            issuer,
            pem,
            der,
            dir: dir.to_path_buf(),
            lifetime: i64::try_from(lifetime.as_secs()).unwrap_or(CA_LIFETIME),
            clock: Clock::open(dir, lifetime, last_issued(dir).unwrap_or(0), time),
            client_files: Mutex::default(),
        })
    }

    /// Whether a directory contains a CA. Fails if it is damaged, or has signed certificates and is missing.
    pub fn exists(dir: &Path) -> anyhow::Result<bool> {
        // A key without a certificate is left over from a crash during the first start.
        if files::read(&dir.join("ca.crt"))?.is_none() && last_issued(dir).is_none() {
            return Ok(false);
        }
        load(dir).map(|_| true)
    }

    fn create(dir: &Path, now: i64) -> anyhow::Result<()> {
        let (certificate, key) = Self::generate(now)?;
        files::write_private(&dir.join("ca.key"), &key)?;
        files::write_private(&dir.join("ca.crt"), &certificate)
    }

    /// The certificate and the key of a new CA, as PEM.
    pub(super) fn generate(now: i64) -> anyhow::Result<(String, String)> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context(CREATE_FAILED)?;
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{AUTHORITY_NAME}{now}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
            KeyUsagePurpose::DigitalSignature,
        ];

        let end = now.max(PLAUSIBLE_TIME_MIN) + CA_LIFETIME;
        ValidityPeriod { now, start: 0, end }.apply(&mut params);
        let pem = params.self_signed(&key).context(CREATE_FAILED)?.pem();
        Ok((pem, key.serialize_pem()))
    }

    /// Waits until the system clock is stepped, which may require a renewal of certificates.
    pub async fn clock_changed(&self) {
        self.clock.changed().await;
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// SHA-256 of the CA's certificate, in hexadecimal: join tokens contain it.
    pub fn sha256_hex(&self) -> String {
        hex(&Sha256::digest(&self.der))
    }

    /// `revocation` is the number of the subject's latest revocation.
    pub(super) fn period(&self, verified_by: VerifiedBy, revocation: Option<i64>) -> ValidityPeriod {
        let Reading { now, latest } = self.clock.read();
        // Servers of earlier releases compare the date with the revocation.
        let issued = revocation.map_or(now, |revocation| now.max(revocation + 1));
        let is_for_peers = verified_by == VerifiedBy::Peers;
        let lifetime = if is_for_peers && now < PLAUSIBLE_TIME_MIN {
            CA_LIFETIME
        } else {
            self.lifetime
        };

        ValidityPeriod {
            now,
            // Backdated by a day to allow for clock skew.
            start: if is_for_peers && revocation.is_none() {
                0
            } else {
                (issued - DAY).max(0)
            },
            end: latest.max(issued) + lifetime,
        }
    }

    /// When a client certificate expires. A node's certificate is extended by clock jumps, because nothing
    /// could replace it; the server rewrites its other kubeconfigs itself.
    pub(crate) fn expiry(&self, certificate: &X509Certificate<'_>) -> i64 {
        let validity = certificate.validity();
        let groups =
            organizations(certificate.subject()).filter(|group| !group.starts_with(GROUP_ISSUED_AFTER));
        if !groups.eq(["system:nodes"]) {
            return validity.not_after.timestamp();
        }

        self.clock
            .extend_expiry(issued_at(validity), validity.not_after.timestamp())
    }

    /// Verifies the certificates of clients that present one.
    pub fn client_verifier(self: &Arc<Self>) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add(self.der.clone())?;

        let provider = Arc::new(svcnet_tls::ring_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .allow_unauthenticated()
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        Ok(Arc::new(Lenient::new(verifier).with_extensions(self.clone())))
    }

    /// A secret that only the cluster's servers can derive.
    pub fn derived_secret(&self, purpose: &str) -> [u8; 32] {
        derive_secret(self.issuer.key(), purpose)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn sign(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> anyhow::Result<String> {
        Ok(params.signed_by(key, &self.issuer).context(CREATE_FAILED)?.pem())
    }

    /// Signs a node's request, using only its public key. `revocation` is the number of the node's latest
    /// revocation.
    pub fn sign_node(
        &self,
        request: &CertificateSigningRequestParams,
        name: ClientName<'_>,
        revocation: Option<i64>,
    ) -> anyhow::Result<String> {
        let period = self.period(VerifiedBy::Server, revocation);
        self.sign(&client_params(name, revocation, period), &request.public_key)
    }

    /// The certificate and key stored under this name. A new certificate is issued if it is missing, near its
    /// expiry, signed by another CA, for another user, or not issued after `revocation`.
    pub fn client_pair(
        &self,
        file: &str,
        name: ClientName<'_>,
        revocation: Option<i64>,
    ) -> anyhow::Result<(String, String)> {
        let cert_path = self.dir.join(format!("{file}.crt"));
        let key_path = self.dir.join(format!("{file}.key"));
        let verified_by = if file == KUBELET_CLIENT {
            VerifiedBy::Peers
        } else {
            VerifiedBy::Server
        };
        let period = self.period(verified_by, revocation);

        let _lock = self.client_files.lock();
        let stored_cert = files::read(&cert_path)?;
        let stored_key = files::read(&key_path)?;
        if let Some(cert) = stored_cert
            && let Some(key) = stored_key
            && self.is_reusable(&cert, period, |certificate| {
                common_name(certificate.subject()) == Some(name.user)
                    && issued_after(organizations(certificate.subject())) >= revocation
                    && key_matches(certificate, &key)
            })
        {
            return Ok((cert, key));
        }

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context(CREATE_FAILED)?;
        let cert = self.sign(&client_params(name, revocation, period), &key)?;
        files::write_private(&key_path, &key.serialize_pem())?;
        files::write_private(&cert_path, &cert)?;
        Ok((cert, key.serialize_pem()))
    }

    /// Whether a stored certificate is signed by this CA, has the desired content, and need not be replaced
    /// by one for `period`.
    pub(super) fn is_reusable(
        &self,
        pem: &str,
        period: ValidityPeriod,
        has_desired_content: impl Fn(&X509Certificate<'_>) -> bool,
    ) -> bool {
        let Ok(der) = CertificateDer::from_pem_slice(pem.as_bytes()) else {
            return false;
        };
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(&der) else {
            return false;
        };
        let Ok((_, ca)) = x509_parser::parse_x509_certificate(&self.der) else {
            return false;
        };

        // A certificate that starts or expires later than a new one would was issued with a wrong clock.
        let validity = certificate.validity();
        let age = period.end - validity.not_after.timestamp();
        validity.not_before.timestamp() <= period.now.max(period.start)
            && (-DAY..self.lifetime - self.lifetime / RENEWAL_DIVISOR).contains(&age)
            && certificate.verify_signature(Some(ca.public_key())).is_ok()
            && has_desired_content(&certificate)
    }
}

impl Extensions for Authority {
    fn is_extended(&self, certificate: &CertificateDer<'_>) -> bool {
        let now = self.clock.read().now;
        x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| self.expiry(&parsed) > now)
    }
}

impl ValidityPeriod {
    pub(super) fn apply(self, params: &mut CertificateParams) {
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(self.start.unsigned_abs());
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(self.end.unsigned_abs());
    }
}

/// The CA's certificate as PEM and DER, and its key.
struct CaFiles {
    pem: String,
    der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

fn load(dir: &Path) -> anyhow::Result<CaFiles> {
    let cert_path = dir.join("ca.crt");
    let key_path = dir.join("ca.key");
    let pem = read_ca_file(&cert_path)?;
    let key_pem = read_ca_file(&key_path)?;

    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| invalid_ca(&cert_path))?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).map_err(|_| invalid_ca(&cert_path))?;
    let key = KeyPair::from_pem(&key_pem)
        .map_err(|_| ca_file_error(&key_path, "does not contain a valid private key"))?;
    if !key_matches(&certificate, &key_pem) {
        return Err(ca_file_error(&key_path, "is not the key of ca.crt"));
    }

    let issuer = Issuer::from_ca_cert_pem(&pem, key).map_err(|_| invalid_ca(&cert_path))?;
    Ok(CaFiles { pem, der, issuer })
}

pub(super) fn derive_secret(ca_key: &KeyPair, purpose: &str) -> [u8; 32] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, ca_key.serialized_der());
    let mut secret = [0; 32];
    secret.copy_from_slice(hmac::sign(&key, purpose.as_bytes()).as_ref());
    secret
}

fn read_ca_file(path: &Path) -> anyhow::Result<String> {
    files::read(path)?.ok_or_else(|| ca_file_error(path, "is missing"))
}

fn invalid_ca(path: &Path) -> anyhow::Error {
    ca_file_error(path, "does not contain a valid certificate")
}

fn client_params(name: ClientName<'_>, revocation: Option<i64>, period: ValidityPeriod) -> CertificateParams {
    let mut params = CertificateParams::default();
    let subject = &mut params.distinguished_name;
    subject.push(DnType::CommonName, name.user);
    subject.push(DnType::OrganizationName, name.group);
    if let Some(revocation) = revocation {
        let organization = DnType::CustomDnType(ORGANIZATION.to_vec());
        subject.push(organization, format!("{GROUP_ISSUED_AFTER}{revocation}"));
    }

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    period.apply(&mut params);
    params
}

/// Whether a private key matches a certificate.
pub(super) fn key_matches(certificate: &X509Certificate<'_>, key: &str) -> bool {
    let public = &certificate.public_key().subject_public_key.data;
    KeyPair::from_pem(key).is_ok_and(|key| key.public_key_raw() == &**public)
}

/// The first attribute CN, if it is readable.
pub fn common_name<'a>(name: &'a X509Name<'_>) -> Option<&'a str> {
    name.iter_common_name().next()?.as_str().ok()
}

/// The address in a subject alternative name.
pub(super) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(v4.into());
    }

    let v6 = <[u8; 16]>::try_from(bytes).ok()?;
    Some(v6.into())
}

/// The readable attributes O.
pub(crate) fn organizations<'a>(name: &'a X509Name<'a>) -> impl Iterator<Item = &'a str> {
    name.iter_organization()
        .filter_map(|organization| organization.as_str().ok())
}

/// When a certificate was issued, as Unix time in seconds.
pub(crate) fn issued_at(validity: &Validity) -> i64 {
    validity.not_before.timestamp() + DAY
}

/// The number of the revocation after which a certificate with these groups was issued.
pub(crate) fn issued_after<'a>(mut groups: impl Iterator<Item = &'a str>) -> Option<i64> {
    groups.find_map(|group| group.strip_prefix(GROUP_ISSUED_AFTER)?.parse().ok())
}

/// When the newest certificate in a directory was issued.
fn last_issued(dir: &Path) -> Option<i64> {
    std::fs::read_dir(dir)
        .ok()?
        .flatten()
        // The certificate in a temporary file was never in use.
        .filter(|file| file.path().extension() != Some("tmp".as_ref()))
        .filter_map(|file| {
            let pem = std::fs::read(file.path()).ok()?;
            let der = CertificateDer::from_pem_slice(&pem).ok()?;
            let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
            Some(issued_at(certificate.validity()))
        })
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_ca_has_a_p256_key() {
        let (_, key) = Authority::generate(PLAUSIBLE_TIME_MIN).unwrap();
        let key = KeyPair::from_pem(&key).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn a_ca_is_created_after_a_kill_while_its_certificate_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = dir.path().join("ca.crt");
        Authority::create(dir.path(), PLAUSIBLE_TIME_MIN).unwrap();
        std::fs::rename(&certificate, svcnet_files::temporary_path(&certificate)).unwrap();

        assert!(!Authority::exists(dir.path()).unwrap());
        Authority::open(dir.path(), crate::pki::DEFAULT_CERTIFICATE_LIFETIME).unwrap();
    }

    #[test]
    fn a_damaged_client_key_is_replaced_with_its_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::open(dir.path(), crate::pki::DEFAULT_CERTIFICATE_LIFETIME).unwrap();
        let name = ClientName {
            user: "u",
            group: "g",
        };
        authority.client_pair("u", name, None).unwrap();
        std::fs::write(dir.path().join("u.key"), "").unwrap();

        let (_, key) = authority.client_pair("u", name, None).unwrap();
        let (_, reused_key) = authority.client_pair("u", name, None).unwrap();

        assert!(KeyPair::from_pem(&key).is_ok());
        assert_eq!(reused_key, key);
    }
}
