//! TLS configurations for clients.
//!
//! Clients differ in which certificates they accept, which a [`Trust`] decides. The cipher suites, the
//! protocol versions and the proof that the server has the certificate's key are the same for all, and no
//! `Trust` can disable that proof.

mod ecdsa;
mod key_exchange;
mod signature;
mod trust;
mod verifier;

use std::sync::{Arc, LazyLock};

use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error, InconsistentKeys};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

pub use crate::key_exchange::KeyExchange;
pub use crate::trust::{Trust, Unverified, system_roots, verify_chain};
pub use crate::verifier::Verifier;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = ring_provider();
    provider.signature_verification_algorithms = ecdsa::extend(provider.signature_verification_algorithms);
    Arc::new(provider)
});

/// Returns ring's provider, with which clients prefer X25519. It offers no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "the alternative, aws-lc-rs, would be a second cryptographic library"
)]
pub fn ring_provider() -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    provider
        .kx_groups
        .sort_by_key(|group| !key_exchange::is_fast(group.name()));
    provider
}

/// Returns ring's provider, extended to verify ECDSA signatures with P-521 or SHA-512.
pub fn provider() -> Arc<CryptoProvider> {
    PROVIDER.clone()
}

/// Returns a configuration without ALPN, and with its own session cache. `identity` is the client
/// certificate.
pub fn client_config(trust: impl Trust, identity: Option<Arc<CertifiedKey>>) -> ClientConfig {
    build_config(Arc::new(Verifier::from(trust)), identity)
}

/// Returns a configuration that accepts any server, and has no client certificate.
pub fn unverified_config() -> ClientConfig {
    client_config(Unverified, None)
}

/// This function is not generic, so that the binary contains only one copy of it.
#[expect(clippy::expect_used, reason = "ring supports the default protocol versions")]
fn build_config(verifier: Arc<dyn ServerCertVerifier>, identity: Option<Arc<CertifiedKey>>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    match identity {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    }
}

/// Loads a certificate of any X.509 version with its key. Fails if the key is invalid or unsupported, and
/// with [`Error::InconsistentKeys`] if it belongs to another certificate.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<CertifiedKey>, Error> {
    let key = PROVIDER
        .key_provider
        .load_private_key(key.clone_key())
        .or_else(|error| ecdsa::P521Key::load(&key).ok_or(error))?;
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    if key.public_key() != Some(signature::public_key(leaf)?) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }

    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, generate_simple_self_signed};
    use rustls::{
        CertificateError, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection,
    };

    use super::*;

    fn self_signed(name: &str) -> Arc<CertifiedKey> {
        let issued = generate_simple_self_signed([name.to_string()]).unwrap();
        identity(vec![issued.cert.der().clone()], private_key(&issued.signing_key)).unwrap()
    }

    fn private_key(key: &KeyPair) -> PrivateKeyDer<'static> {
        key.serialize_der().try_into().unwrap()
    }

    fn roots(key: &CertifiedKey) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(key.cert[0].clone()).unwrap();
        roots
    }

    fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), Error> {
        let mut bytes = Vec::new();
        from.write_tls(&mut bytes).unwrap();

        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        Ok(())
    }

    /// Connects to the name `web`, in memory.
    fn handshake(trust: impl Trust, server_key: &Arc<CertifiedKey>) -> Result<(), Error> {
        let server = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(server_key.clone())));
        let mut server = Connection::from(ServerConnection::new(Arc::new(server))?);
        let client = Arc::new(client_config(trust, None));
        let mut client = Connection::from(ClientConnection::new(client, "web".try_into().unwrap())?);

        while client.is_handshaking() {
            transfer(&mut client, &mut server)?;
            transfer(&mut server, &mut client)?;
        }
        Ok(())
    }

    #[test]
    fn roots_check_the_issuer_and_the_name() {
        let web = self_signed("web");
        let other = self_signed("other");

        assert_eq!(handshake(roots(&web), &web), Ok(()));
        assert!(handshake(roots(&other), &web).is_err());
        assert!(handshake(RootCertStore::empty(), &web).is_err());
        assert!(matches!(
            handshake(roots(&other), &other),
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForNameContext { .. }
            ))
        ));
    }

    #[test]
    fn an_unverified_server_must_have_the_key_of_its_certificate() {
        let other = self_signed("other");
        assert_eq!(handshake(Unverified, &other), Ok(()));

        let mismatched = CertifiedKey::new(self_signed("web").cert.clone(), other.key.clone());
        assert_eq!(
            handshake(Unverified, &Arc::new(mismatched)),
            Err(CertificateError::BadSignature.into())
        );
    }
}
