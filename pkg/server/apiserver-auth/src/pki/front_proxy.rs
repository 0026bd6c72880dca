//! The front-proxy CA, and the client certificate with which this server asserts a caller's identity to
//! extension API servers.
//!
//! The CA is separate from the cluster's, whose certificates must not be able to assert other users. Its key
//! is derived from that of the cluster's CA, and Ed25519 signatures are deterministic. All servers of a
//! cluster therefore have the same certificate without storing it, also after a restore.

use std::sync::Arc;

use anyhow::Context as _;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519,
};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivatePkcs8KeyDer;

use super::authority::{Authority, CREATE_FAILED};

/// The bytes that precede the seed in the PKCS #8 form of an Ed25519 key (RFC 8410, section 10.3).
const PKCS8_HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

#[derive(Debug)]
#[non_exhaustive]
pub struct FrontProxy {
    /// The CA's certificate.
    pub pem: String,
    /// The client certificate. It is not renewed, because its key exists only in this process.
    pub client: Arc<CertifiedKey>,
}

impl FrontProxy {
    /// The common name of the client certificate, as in kubeadm.
    pub const CLIENT_NAME: &str = "front-proxy-client";

    pub fn derive(authority: &Authority) -> anyhow::Result<Self> {
        let seed = authority.derived_secret("front-proxy-ca");
        let der = PrivatePkcs8KeyDer::from([PKCS8_HEADER, &seed].concat());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).context(CREATE_FAILED)?;

        let mut ca = params("front-proxy-ca");
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages.push(KeyUsagePurpose::KeyCertSign);
        let pem = ca.self_signed(&key).context(CREATE_FAILED)?.pem();

        let mut client = params(Self::CLIENT_NAME);
        client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let client_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context(CREATE_FAILED)?;
        let certificate = client
            .signed_by(&client_key, &Issuer::new(ca, key))
            .context(CREATE_FAILED)?;

        let chain = vec![certificate.der().clone()];
        let client_key = PrivatePkcs8KeyDer::from(client_key.serialize_der());
        let client = CertifiedKey::from_der(chain, client_key.into(), &svcnet_tls::ring_provider())
            .context(CREATE_FAILED)?;

        Ok(Self {
            pem,
            client: Arc::new(client),
        })
    }
}

/// The validity does not depend on the clock, so that servers agree on it.
fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(2200, 1, 1);
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca_pem(dir: &tempfile::TempDir) -> String {
        let authority = Authority::open(dir.path(), crate::pki::DEFAULT_CERTIFICATE_LIFETIME).unwrap();
        FrontProxy::derive(&authority).unwrap().pem
    }

    #[test]
    fn the_ca_depends_only_on_the_key_of_the_cluster() {
        let cluster = tempfile::tempdir().unwrap();
        let other_cluster = tempfile::tempdir().unwrap();

        assert_eq!(ca_pem(&cluster), ca_pem(&cluster));
        assert_ne!(ca_pem(&cluster), ca_pem(&other_cluster));
    }
}
