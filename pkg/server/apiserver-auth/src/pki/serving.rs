//! The server's certificate, which is renewed while the server runs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, MutexGuard};

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};
use svcnet_runtime::clock::SERVER_NAME;
use svcnet_sync::{Mutex, RwLock};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::authority::{Authority, CREATE_FAILED, ValidityPeriod, VerifiedBy, ip_address, key_matches};
use super::{files, invalid_file};

/// Maximum number of this host's addresses in the certificate, besides the configured ones.
const DIALED_ADDRESSES_MAX: usize = 64;

/// The certificate for new connections.
#[derive(Debug)]
pub struct Serving {
    pub authority: Arc<Authority>,
    current: RwLock<Arc<CertifiedKey>>,
    names: Mutex<Names>,
}

/// The subject alternative names of the certificate.
#[derive(Debug, Default)]
struct Names {
    /// Names from the configuration.
    configured: BTreeSet<String>,
    /// Other addresses of this host that clients have connected to, most recent last.
    dialed: Vec<IpAddr>,
}

impl Names {
    fn all(&self) -> BTreeSet<String> {
        let dialed = self.dialed.iter().map(ToString::to_string);
        self.configured.iter().cloned().chain(dialed).collect()
    }
}

impl Serving {
    /// Loads the certificate, or issues one if it is missing, near its expiry, or for other names.
    pub fn open(authority: Arc<Authority>, sans: BTreeSet<String>) -> anyhow::Result<Self> {
        let key = load(&authority, &sans)?;
        Ok(Self {
            authority,
            current: RwLock::new(Arc::new(key)),
            names: Mutex::new(Names {
                configured: sans,
                dialed: Vec::new(),
            }),
        })
    }

    /// Renews the certificate if necessary. Open connections keep the old one.
    pub fn renew(&self, sans: BTreeSet<String>) -> anyhow::Result<()> {
        let mut names = self.names();
        names.configured = sans;
        self.reload(&names)
    }

    /// Adds the address that a client has connected to. Clients may reach the host at any of its addresses,
    /// and these change, so each is added to the certificate when first used.
    pub fn cover(&self, address: IpAddr) -> anyhow::Result<()> {
        let address = address.to_canonical();
        let is_link_local = match address {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        if address.is_loopback() || is_link_local {
            return Ok(());
        }

        let mut names = self.names();
        if names.dialed.contains(&address) || names.configured.contains(&address.to_string()) {
            return Ok(());
        }

        if names.dialed.len() == DIALED_ADDRESSES_MAX {
            names.dialed.remove(0);
        }
        names.dialed.push(address);
        self.reload(&names)
    }

    /// The SHA-256 hash of the certificate's public key in base64, as curl's `--pinnedpubkey` takes it.
    pub fn key_sha256(&self) -> anyhow::Result<String> {
        let current = self.current.read().clone();
        let leaf = current.end_entity_cert()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(leaf)?;
        Ok(STANDARD.encode(Sha256::digest(certificate.public_key().raw)))
    }

    /// The names and addresses in the certificate.
    pub fn covered(&self) -> BTreeSet<String> {
        self.names().all()
    }

    fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock()
    }

    fn reload(&self, names: &Names) -> anyhow::Result<()> {
        let key = load(&self.authority, &names.all())?;
        *self.current.write() = Arc::new(key);
        Ok(())
    }
}

impl ResolvesServerCert for Serving {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Clients reconnect when a clock jump expires their certificates. Detecting the jump triggers a
        // renewal.
        self.authority.clock.read();
        Some(self.current.read().clone())
    }
}

fn load(authority: &Authority, sans: &BTreeSet<String>) -> anyhow::Result<CertifiedKey> {
    let cert_path = authority.dir().join("serving.crt");
    let key_path = authority.dir().join("serving.key");
    let stored_cert = files::read(&cert_path)?;
    let stored_key = files::read(&key_path)?;
    let period = authority.period(VerifiedBy::Peers, None);

    let (cert, key) = match (stored_cert, stored_key) {
        (Some(cert), Some(key))
            if authority.is_reusable(&cert, period, |certificate| {
                names(certificate) == *sans
                    && key_matches(certificate, &key)
                    && has_authority_key_id(certificate)
            }) =>
        {
            (cert, key)
        }
        _ => {
            let key_pair = load_or_generate_key(&key_path)?;
            let cert = issue(authority, &key_pair, sans, period)?;
            let key = key_pair.serialize_pem();
            files::write_private(&key_path, &key)?;
            files::write_private(&cert_path, &cert)?;
            (cert, key)
        }
    };

    let leaf = CertificateDer::from_pem_slice(cert.as_bytes())
        .map_err(|_| invalid_file(&cert_path, "certificate"))?;
    let key =
        PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| invalid_file(&key_path, "private key"))?;

    // Joining nodes know the CA only by its hash: they need its certificate.
    let chain = vec![leaf, authority.der().clone()];
    CertifiedKey::from_der(chain, key, &svcnet_tls::ring_provider())
        .map_err(|_| invalid_file(&key_path, "key that matches serving.crt"))
}

/// A renewed certificate reuses the key, because the printed join commands pin it. Rotating the key would
/// protect nothing, because it is stored next to the CA's key.
fn load_or_generate_key(path: &Path) -> anyhow::Result<KeyPair> {
    match files::read(path)?.and_then(|pem| KeyPair::from_pem(&pem).ok()) {
        Some(key) => Ok(key),
        None => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context(CREATE_FAILED),
    }
}

/// Returns a new certificate in PEM.
fn issue(
    authority: &Authority,
    key: &KeyPair,
    sans: &BTreeSet<String>,
    period: ValidityPeriod,
) -> anyhow::Result<String> {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, SERVER_NAME);

    for san in sans {
        let name = match san.parse::<IpAddr>() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => SanType::DnsName(
                san.as_str()
                    .try_into()
                    .map_err(|_| anyhow!("{san:?} is not a valid name for a certificate (--tls-san)"))?,
            ),
        };
        params.subject_alt_names.push(name);
    }

    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    period.apply(&mut params);
    authority.sign(&params, key)
}

/// RFC 5280 requires this extension, and Python 3.13 enforces that. Certificates of earlier releases lack it.
fn has_authority_key_id(certificate: &x509_parser::certificate::X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| {
        matches!(
            extension.parsed_extension(),
            ParsedExtension::AuthorityKeyIdentifier(_)
        )
    })
}

fn names(certificate: &x509_parser::certificate::X509Certificate<'_>) -> BTreeSet<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return BTreeSet::new();
    };
    extension
        .value
        .general_names
        .iter()
        .filter_map(name_text)
        .collect()
}

fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_string()),
        GeneralName::IPAddress(bytes) => ip_address(bytes).map(|address| address.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::*;
    use crate::pki::DEFAULT_CERTIFICATE_LIFETIME;

    fn current_names(serving: &Serving) -> BTreeSet<String> {
        let key = serving.current.read().clone();
        let (_, certificate) = X509Certificate::from_der(&key.cert[0]).unwrap();
        names(&certificate)
    }

    #[test]
    fn a_certificate_without_an_authority_key_id_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::open(dir.path(), DEFAULT_CERTIFICATE_LIFETIME).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["n1".to_string()]).unwrap();
        authority.period(VerifiedBy::Peers, None).apply(&mut params);
        let old = authority.sign(&params, &key).unwrap();
        files::write_private(&authority.dir().join("serving.crt"), &old).unwrap();
        files::write_private(&authority.dir().join("serving.key"), &key.serialize_pem()).unwrap();

        let loaded = load(&authority, &["n1".to_string()].into()).unwrap();

        let (_, leaf) = x509_parser::parse_x509_certificate(loaded.end_entity_cert().unwrap()).unwrap();
        assert!(has_authority_key_id(&leaf));
        assert!(key_matches(&leaf, &key.serialize_pem()));
    }

    #[test]
    fn the_certificate_learns_the_addresses_that_clients_connect_to() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Arc::new(Authority::open(dir.path(), DEFAULT_CERTIFICATE_LIFETIME).unwrap());
        let configured: BTreeSet<String> = ["n1".to_string(), "192.0.2.1".to_string()].into();
        let serving = Serving::open(authority, configured.clone()).unwrap();

        for address in ["192.0.2.1", "127.0.0.9", "169.254.1.1", "fe80::1"] {
            serving.cover(address.parse().unwrap()).unwrap();
        }

        assert_eq!(current_names(&serving), configured);

        serving.cover("::ffff:192.0.2.7".parse().unwrap()).unwrap();
        serving.renew(configured).unwrap();
        assert!(
            current_names(&serving).contains("192.0.2.7"),
            "{:?}",
            current_names(&serving)
        );

        for last in 0..200 {
            serving.cover([198, 51, 100, last].into()).unwrap();
        }

        assert_eq!(current_names(&serving).len(), 2 + DIALED_ADDRESSES_MAX);
        assert!(current_names(&serving).contains("198.51.100.199"));
    }
}
