//! The cluster's certificate authority, and the client certificates that it signs.
//!
//! The server's clock may be behind, on a board without a battery. Certificates are never dated ahead of it, or clients could
//! not use them before the clock is set. They last from the latest time that is known to have passed, or they would expire
//! when the clock is set. Members of the cluster accept certificates from the future of their own clocks
//! (`svcnet_runtime::clock`). For other clients the CA's certificate begins in 1970, and the server issues itself a
//! new certificate if it has none that is valid yet.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use ring::hmac;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use svcnet_runtime::clock::AUTHORITY_NAME;
use x509_parser::certificate::{Validity, X509Certificate};

use super::{damaged, files, hex};

/// What fails when a key or a signature cannot be made.
pub(super) const MAKE: &str = "cannot create a certificate";

const DAY: u64 = 24 * 60 * 60;
/// 2026-01-01: this program is younger, so a clock that shows an earlier day is wrong.
const PRESENT_MIN: i64 = 1_767_225_600;
/// Lifetime of the CA: it must outlast the cluster.
const CA_DAYS: u64 = 20 * 365;
/// The fraction of its lifetime that a certificate has left when it is renewed: a third.
const RENEW_PART: u32 = 3;
/// A certificate of a subject that was revoked before has a second group: this, and the number of the revocation.
const GROUP_ISSUED_AFTER: &str = "svcnet:issued-after:";
/// The OID of the attribute O. rcgen keeps one value for each `DnType`, so the second group uses a custom one.
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];

pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    der: CertificateDer<'static>,
    dir: PathBuf,
    /// Lifetime of the certificates that it signs.
    lasts: Duration,
    /// The latest time known to have passed, in seconds since 1970: a certificate was issued then.
    passed: AtomicI64,
}

/// The subject of a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientName<'a> {
    /// The user, as in `system:node:n1`.
    pub(crate) user: &'a str,
    /// The group, as in `system:nodes`.
    pub(crate) group: &'a str,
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
    pub(crate) fn open(dir: &Path, lasts: Duration) -> anyhow::Result<Self> {
        let (cert_path, key_path) = (dir.join("ca.crt"), dir.join("ca.key"));
        let (pem, key) = match (files::read(&cert_path)?, files::read(&key_path)?) {
            (Some(cert), Some(key)) => (
                cert,
                KeyPair::from_pem(&key).map_err(|_| damaged(&key_path, "private key"))?,
            ),
            (None, None) => Self::make(&cert_path, &key_path)?,
            (None, Some(_)) if last_made(dir) > 0 => return Err(damaged(&cert_path, "certificate")),
            // The first start crashed before anything was signed.
            (None, Some(_)) => Self::make(&cert_path, &key_path)?,
            (Some(_), None) => return Err(damaged(&key_path, "private key")),
        };
        let der =
            CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| damaged(&cert_path, "certificate"))?;
        let issuer =
            Issuer::from_ca_cert_pem(&pem, key).map_err(|_| damaged(&cert_path, "CA certificate"))?;
        Ok(Self {
            issuer,
            pem,
            der,
            passed: AtomicI64::new(last_made(dir)),
            dir: dir.to_path_buf(),
            lasts,
        })
    }

    fn make(cert_path: &Path, key_path: &Path) -> anyhow::Result<(String, KeyPair)> {
        let key = KeyPair::generate().context(MAKE)?;
        let mut params = CertificateParams::default();
        let now = Timestamp::now().as_second();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{AUTHORITY_NAME}{now}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        lasting_from(&mut params, now, now, Duration::from_secs(CA_DAYS * DAY));
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        let pem = params.self_signed(&key).context(MAKE)?.pem();
        files::write_private(key_path, &key.serialize_pem())?;
        files::write_private(cert_path, &pem)?;
        Ok((pem, key))
    }

    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    pub(crate) fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// SHA-256 of the CA's certificate, in hexadecimal: join tokens contain it.
    pub(crate) fn sha256_hex(&self) -> String {
        hex(&Sha256::digest(&self.der))
    }

    /// Sets the validity of a new certificate.
    pub(super) fn date(&self, params: &mut CertificateParams) {
        self.date_from(params, Timestamp::now().as_second());
    }

    fn date_from(&self, params: &mut CertificateParams, from: i64) {
        let passed = self.passed.fetch_max(from, Ordering::Relaxed).max(from);
        lasting_from(params, from, passed, self.lasts);
    }

    /// A secret that only the cluster's servers can derive.
    pub(crate) fn derived_secret(&self, purpose: &str) -> [u8; 32] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.issuer.key().serialized_der());
        let mut secret = [0; 32];
        secret.copy_from_slice(hmac::sign(&key, purpose.as_bytes()).as_ref());
        secret
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn sign(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> anyhow::Result<String> {
        Ok(params.signed_by(key, &self.issuer).context(MAKE)?.pem())
    }

    /// Signs a node's request, of which only the public key counts. `after` is the number of the node's latest
    /// revocation.
    pub(crate) fn sign_node(
        &self,
        request: &CertificateSigningRequestParams,
        name: ClientName<'_>,
        after: Option<i64>,
    ) -> anyhow::Result<String> {
        self.sign(&self.client(name, after), &request.public_key)
    }

    /// The certificate and key stored under this name. A new certificate is issued if it is missing, near its expiry, signed by
    /// another CA, for another user, or not issued after the revocation `after`.
    pub(crate) fn client_pair(
        &self,
        file: &str,
        name: ClientName<'_>,
        after: Option<i64>,
    ) -> anyhow::Result<(String, String)> {
        let (cert_path, key_path) = (
            self.dir.join(format!("{file}.crt")),
            self.dir.join(format!("{file}.key")),
        );
        let kept = files::read(&cert_path)?.zip(files::read(&key_path)?);
        if let Some((cert, key)) = kept
            && self.is_good(&cert, |c| {
                let common = c.subject().iter_common_name().next();
                let groups = c.subject().iter_organization().filter_map(|o| o.as_str().ok());
                common.and_then(|n| n.as_str().ok()) == Some(name.user)
                    && issued_after(groups) >= after
                    && fits(c, &key)
            })
        {
            return Ok((cert, key));
        }
        let key = KeyPair::generate().context(MAKE)?;
        let cert = self.sign(&self.client(name, after), &key)?;
        files::write_private(&key_path, &key.serialize_pem())?;
        files::write_private(&cert_path, &cert)?;
        Ok((cert, key.serialize_pem()))
    }

    fn client(&self, name: ClientName<'_>, after: Option<i64>) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name.user);
        params
            .distinguished_name
            .push(DnType::OrganizationName, name.group);
        if let Some(after) = after {
            let organization = DnType::CustomDnType(ORGANIZATION.to_vec());
            params
                .distinguished_name
                .push(organization, format!("{GROUP_ISSUED_AFTER}{after}"));
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        // Servers of earlier releases compare the date with the revocation.
        let now = Timestamp::now().as_second();
        self.date_from(&mut params, after.map_or(now, |after| now.max(after + 1)));
        params
    }

    /// Whether a stored certificate is signed by this CA, lasts long enough, and is as wanted.
    pub(super) fn is_good(&self, pem: &str, wanted: impl Fn(&X509Certificate<'_>) -> bool) -> bool {
        let Ok(der) = CertificateDer::from_pem_slice(pem.as_bytes()) else {
            return false;
        };
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(&der) else {
            return false;
        };
        let Ok((_, ca)) = x509_parser::parse_x509_certificate(&self.der) else {
            return false;
        };
        let left = certificate.validity().not_after.timestamp() - Timestamp::now().as_second();
        u64::try_from(left).is_ok_and(|left| left > self.lasts.as_secs() / u64::from(RENEW_PART))
            && certificate.verify_signature(Some(ca.public_key())).is_ok()
            && wanted(&certificate)
    }
}

/// Whether a private key is that of a certificate.
pub(super) fn fits(certificate: &X509Certificate<'_>, key: &str) -> bool {
    let public = &certificate.public_key().subject_public_key.data;
    KeyPair::from_pem(key).is_ok_and(|key| key.public_key_raw() == &**public)
}

/// When a certificate was issued, in seconds since 1970.
pub(crate) fn issued_at(validity: &Validity) -> i64 {
    validity.not_before.timestamp() + i64::try_from(DAY).unwrap_or_default()
}

/// The number of the revocation after which a certificate with these groups was issued.
pub(crate) fn issued_after<'a>(mut groups: impl Iterator<Item = &'a str>) -> Option<i64> {
    groups.find_map(|group| group.strip_prefix(GROUP_ISSUED_AFTER)?.parse().ok())
}

/// Valid from the day before `from`, since clocks differ, and until its lifetime after `passed` is over.
fn lasting_from(params: &mut CertificateParams, from: i64, passed: i64, lasts: Duration) {
    let second = |at: i64| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(at).unwrap_or_default())
    };
    params.not_before = second(from - i64::try_from(DAY).unwrap_or_default());
    params.not_after = second(passed.max(PRESENT_MIN)) + lasts;
}

/// When the newest certificate in a directory was issued.
fn last_made(dir: &Path) -> i64 {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let made = files.filter_map(|file| {
        let pem = std::fs::read(file.path()).ok()?;
        let der = CertificateDer::from_pem_slice(&pem).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        Some(issued_at(certificate.validity()))
    });
    made.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_issued_by_a_slow_clock_are_valid_before_and_after_it_is_set() {
        let (behind, right) = (1_000_000_000, 1_800_000_000);
        let mut params = CertificateParams::default();
        lasting_from(&mut params, behind, right, Duration::from_secs(90 * DAY));
        let valid =
            |at: i64| (params.not_before.unix_timestamp()..params.not_after.unix_timestamp()).contains(&at);
        assert!(valid(behind) && valid(right) && valid(right + 89 * 86_400));
        assert!(!valid(right + 91 * 86_400));
        lasting_from(&mut params, 0, 0, Duration::from_secs(DAY));
        assert!(params.not_after.unix_timestamp() > PRESENT_MIN);
    }

    #[test]
    fn the_authority_learns_the_time_from_its_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let lasts = Duration::from_secs(90 * DAY);
        let name = ClientName {
            user: "u",
            group: "g",
        };
        let before = Timestamp::now().as_second();
        Authority::open(dir.path(), lasts)
            .unwrap()
            .client_pair("u", name, None)
            .unwrap();
        // A damaged key is replaced with its certificate, and not the CA.
        std::fs::write(dir.path().join("u.key"), "").unwrap();
        let again = Authority::open(dir.path(), lasts).unwrap();
        let (_, key) = again.client_pair("u", name, None).unwrap();
        assert!(KeyPair::from_pem(&key).is_ok());
        assert_eq!(again.client_pair("u", name, None).unwrap().1, key);
        let kept = std::fs::read(dir.path().join("ca.crt")).unwrap();
        std::fs::remove_file(dir.path().join("ca.crt")).unwrap();
        let error = Authority::open(dir.path(), lasts).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("ca.crt does not contain a valid certificate"),
            "{error}"
        );
        std::fs::write(dir.path().join("ca.crt"), kept).unwrap();
        assert!(again.passed.load(Ordering::Relaxed) >= before);
        // The clock is reset to 1970.
        let mut params = CertificateParams::default();
        again.date_from(&mut params, 0);
        assert_eq!(params.not_before.unix_timestamp(), 0);
        assert!(params.not_after.unix_timestamp() >= before + 90 * 86_400);
    }
}
