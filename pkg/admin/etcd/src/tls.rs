//! etcd's own CA, and this host's certificates. Certificates of the cluster's CA never open etcd.
//!
//! etcd and the store read their files for each connection, so a renewal needs no restart. A renewal keeps
//! the key, so that a reader never sees a certificate with the wrong one.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use serde::{Deserialize, Serialize};
use svcnet_files::PRIVATE;
use svcnet_store::{EtcdConfig, MANAGED_ETCD_HOST};

use crate::directory::{Directory, unix_time};
use crate::record::Record;

/// 2026-01-01: this program was written later, so a clock that shows an earlier date is wrong.
const PLAUSIBLE_TIME_MIN: u64 = 1_767_225_600;
const CA_LIFETIME_SECONDS: u64 = 20 * 365 * 24 * 60 * 60;

/// The CA's certificate and key, in PEM.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Authority {
    certificate: String,
    key: String,
}

impl Authority {
    pub(crate) fn generate() -> anyhow::Result<Self> {
        let now = unix_time();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = params(&format!("svcnet-etcd-ca@{now}"), expiry(now, CA_LIFETIME_SECONDS));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages.push(KeyUsagePurpose::KeyCertSign);

        Ok(Self {
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    pub(crate) fn read(directory: &Directory) -> anyhow::Result<Self> {
        let tls = directory.tls();
        Ok(Self {
            certificate: read_authority_file(&tls.join("ca.crt"))?,
            key: read_authority_file(&tls.join("ca.key"))?,
        })
    }

    pub(crate) fn write(&self, directory: &Directory) -> anyhow::Result<()> {
        let _lock = directory.lock_for_writing()?;
        let tls = directory.tls();
        write(&tls.join("ca.key"), &self.key)?;
        write(&tls.join("ca.crt"), &self.certificate)
    }
}

/// Issues this host's certificates, for its current address.
pub(crate) fn issue(directory: &Directory, record: &Record) -> anyhow::Result<()> {
    let _lock = directory.lock_for_writing()?;
    let tls = directory.tls();
    let authority = Authority::read(directory)?;
    let issuer = KeyPair::from_pem(&authority.key)
        .and_then(|key| Issuer::from_ca_cert_pem(&authority.certificate, key))
        .with_context(|| {
            format!(
                "the CA in {} is damaged: copy it from another server",
                tls.display()
            )
        })?;

    let identity = &record.identity;
    let expiry = expiry(unix_time(), record.certificate_lifetime_seconds);
    let names = vec![
        MANAGED_ETCD_HOST.to_string(),
        identity.address.to_string(),
        Ipv4Addr::LOCALHOST.to_string(),
    ];
    let names = CertificateParams::new(names)?.subject_alt_names;

    for (file, usages) in [
        ("server", vec![ServerAuth]),
        ("peer", vec![ServerAuth, ClientAuth]),
        ("client", vec![ClientAuth]),
    ] {
        let mut params = params(&format!("svcnet-etcd-{file}"), expiry);
        if usages.contains(&ServerAuth) {
            params.subject_alt_names.clone_from(&names);
        }
        params.extended_key_usages = usages;

        let key = read_or_create_key(&tls.join(format!("{file}.key")))?;
        let certificate = params.signed_by(&key, &issuer)?;
        write(&tls.join(format!("{file}.crt")), &certificate.pem())?;
    }
    Ok(())
}

/// Renews the certificates for a command, in case the server has been stopped for long. A command that cannot
/// write tries the existing ones.
pub(crate) fn refresh(directory: &Directory, record: &Record) {
    if let Err(error) = issue(directory, record) {
        tracing::debug!(reason = format!("{error:#}"), "cannot renew etcd's certificates");
    }
}

/// Renews the certificates of a starting server, whose wait for the cluster may outlast them. A host that
/// sets its clock meanwhile may even have issued expired ones.
pub(crate) fn refresh_if_due(directory: &Directory, record: &Record, issued_at: &mut u64) {
    let now = unix_time();
    if is_renewal_due(*issued_at, now, record.certificate_lifetime_seconds)
        && issue(directory, record).is_ok()
    {
        *issued_at = now;
    }
}

/// Whether certificates that were issued at this Unix time have only a third of their lifetime left. That
/// includes those from before the clock was set, in either direction.
pub(crate) fn is_renewal_due(issued_at: u64, now: u64, lifetime_seconds: u64) -> bool {
    now < issued_at || now - issued_at >= lifetime_seconds - lifetime_seconds / 3
}

/// The configuration of a client with this host's certificate.
pub(crate) fn client_config(
    directory: &Directory,
    members: Arc<dyn Fn() -> Vec<SocketAddr> + Send + Sync>,
) -> EtcdConfig {
    let tls = directory.tls();
    EtcdConfig::managed(
        tls.join("ca.crt"),
        (tls.join("client.crt"), tls.join("client.key")),
        members,
    )
}

/// A host without a clock cannot date a certificate that the others accept, except by a distant expiry.
fn expiry(now: u64, lifetime_seconds: u64) -> u64 {
    if now < PLAUSIBLE_TIME_MIN {
        return PLAUSIBLE_TIME_MIN + CA_LIFETIME_SECONDS;
    }
    now + lifetime_seconds.min(CA_LIFETIME_SECONDS)
}

/// Certificates are valid since 1970, because etcd does not allow for a clock that is behind.
fn params(common_name: &str, expiry: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = params.not_before + Duration::from_secs(expiry);
    params
}

fn read_or_create_key(path: &Path) -> anyhow::Result<KeyPair> {
    if let Ok(pem) = fs::read_to_string(path)
        && let Ok(key) = KeyPair::from_pem(&pem)
    {
        return Ok(key);
    }

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    write(path, &key.serialize_pem())?;
    Ok(key)
}

fn read_authority_file(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path)
        .with_context(|| format!("cannot read {} (other servers have a copy)", path.display()))
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    svcnet_files::replace(path, text.as_bytes(), PRIVATE)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Phase, test_record};

    #[test]
    fn a_renewal_keeps_the_keys() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        let mut record = test_record(Phase::Member, 1);
        Authority::generate().unwrap().write(&directory).unwrap();
        issue(&directory, &record).unwrap();
        let key = fs::read(directory.tls().join("peer.key")).unwrap();
        let certificate = fs::read(directory.tls().join("peer.crt")).unwrap();

        record.identity.address = "fd00::1".parse().unwrap();
        issue(&directory, &record).unwrap();

        assert_eq!(fs::read(directory.tls().join("peer.key")).unwrap(), key);
        assert_ne!(fs::read(directory.tls().join("peer.crt")).unwrap(), certificate);
        assert!(
            client_config(&directory, Arc::new(Vec::new))
                .tls()
                .unwrap()
                .is_some()
        );
    }

    #[test]
    fn certificates_from_before_the_clock_was_set_are_renewed_once() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        let record = test_record(Phase::Member, 1);
        let certificate = directory.tls().join("peer.crt");
        Authority::generate().unwrap().write(&directory).unwrap();
        let mut issued_at = unix_time() - record.certificate_lifetime_seconds;

        refresh_if_due(&directory, &record, &mut issued_at);
        assert!(certificate.exists());

        fs::remove_file(&certificate).unwrap();
        refresh_if_due(&directory, &record, &mut issued_at);
        assert!(!certificate.exists());
    }

    #[test]
    fn renewal_is_due_after_two_thirds_or_a_step_back() {
        assert!(!is_renewal_due(1000, 1000, 90));
        assert!(!is_renewal_due(1000, 1059, 90));
        assert!(is_renewal_due(1000, 1060, 90));
        assert!(is_renewal_due(1000, 999, 90));
    }

    #[test]
    fn a_host_without_a_clock_issues_certificates_that_have_not_expired() {
        assert_eq!(expiry(PLAUSIBLE_TIME_MIN, 60), PLAUSIBLE_TIME_MIN + 60);
        assert_eq!(expiry(0, 60), PLAUSIBLE_TIME_MIN + CA_LIFETIME_SECONDS);
    }
}
