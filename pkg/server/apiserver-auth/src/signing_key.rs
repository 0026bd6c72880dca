//! The key that signs the tokens of ServiceAccounts (JWT, RFC 7519, with ES256), and its public half for
//! other services.
//!
//! The first server of a cluster generates the key. It is stored as a record, so that all servers have it and
//! snapshots contain it, and is encrypted with a secret that only the cluster's servers can derive.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use svcnet_apiserver_object::records::Records;
use svcnet_store::CommitError;
use svcnet_store::aead::Cipher;

use crate::pki::Authority;

/// Name of the record. Token ids contain no colon.
const RECORD: &str = "service-accounts:key";
const ALGORITHM: &str = "ES256";
/// The bytes that precede the point of a P-256 key in its `SubjectPublicKeyInfo` (RFC 5480).
const KEY_INFO: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

#[derive(Debug)]
pub struct SigningKey {
    pair: EcdsaKeyPair,
    /// The hash of the public key, as kube-apiserver names its keys.
    id: String,
    random: SystemRandom,
}

impl SigningKey {
    /// Loads the cluster's key, or generates it. A stored key that cannot be decrypted, because it comes from
    /// the snapshot of another cluster, is replaced.
    pub async fn open(records: &Records, authority: &Authority) -> Result<Self, CommitError> {
        let secret = authority.derived_secret(RECORD);
        loop {
            let record = records.get::<Value>(RECORD);
            let stored_key = record.as_ref().and_then(|(record, _)| {
                let encoded = record["key"].as_str()?;
                let sealed = STANDARD.decode(encoded).ok()?;
                let pkcs8 = unseal(&secret, &sealed)?;
                Self::parse(&pkcs8)
            });
            if let Some(key) = stored_key {
                return Ok(key);
            }

            let revision = record.map(|(_, revision)| revision);
            let (pkcs8, sealed) = generate(&secret)?;
            let record = json!({"key": STANDARD.encode(sealed)});
            match records.put(RECORD, &record, revision).await {
                // Another server stored its key first.
                Err(CommitError::Conflict { .. }) => {
                    records
                        .store
                        .sync()
                        .await
                        .map_err(|error| CommitError::Unavailable(error.to_string().into()))?;
                }
                Err(error) => return Err(error),
                Ok(()) => return Self::parse(&pkcs8).ok_or_else(rng_error),
            }
        }
    }

    fn parse(pkcs8: &[u8]) -> Option<Self> {
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &random).ok()?;
        let info = [&KEY_INFO, pair.public_key().as_ref()].concat();
        Some(Self {
            id: URL_SAFE_NO_PAD.encode(Sha256::digest(info)),
            pair,
            random,
        })
    }

    /// A token with these claims. Fails only if the random number generator fails.
    pub fn sign(&self, claims: &Value) -> Option<String> {
        let header = json!({"alg": ALGORITHM, "kid": self.id});
        let header = URL_SAFE_NO_PAD.encode(header.to_string());
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());

        let signed = format!("{header}.{claims}");
        let signature = self.pair.sign(&self.random, signed.as_bytes()).ok()?;
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// The claims of a token, if this key has signed it. The caller validates the claims.
    pub fn verify(&self, token: &str) -> Option<Value> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;

        let header = decode(header)?;
        let header: Value = serde_json::from_slice(&header).ok()?;
        if header["alg"] != ALGORITHM {
            return None;
        }

        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key().as_ref());
        let signature = decode(signature)?;
        key.verify(signed.as_bytes(), &signature).ok()?;

        let claims = decode(claims)?;
        serde_json::from_slice(&claims).ok()
    }

    /// The public key as a JSON Web Key Set (RFC 7517).
    pub fn public(&self) -> Value {
        // An uncompressed point is the byte 4, followed by x and y (SEC 1, section 2.3.3).
        let point = self.pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(point.len() / 2);
        json!({
            "keys": [{
                "use": "sig",
                "kty": "EC",
                "kid": self.id,
                "crv": "P-256",
                "alg": ALGORITHM,
                "x": URL_SAFE_NO_PAD.encode(x),
                "y": URL_SAFE_NO_PAD.encode(y),
            }],
        })
    }
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

fn rng_error() -> CommitError {
    CommitError::Unavailable("the random number generator failed".into())
}

/// A new key, plain and encrypted.
fn generate(secret: &[u8; 32]) -> Result<(Vec<u8>, Vec<u8>), CommitError> {
    let random = SystemRandom::new();
    let pkcs8 =
        EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).map_err(|_| rng_error())?;
    let plain = pkcs8.as_ref().to_vec();
    let sealed = Cipher::new(secret)
        .seal(RECORD.as_bytes(), &plain)
        .map_err(|_| rng_error())?;
    Ok((plain, sealed))
}

fn unseal(secret: &[u8; 32], sealed: &[u8]) -> Option<Vec<u8>> {
    Cipher::new(secret).open(RECORD.as_bytes(), sealed).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate_key() -> SigningKey {
        let (plain, _) = generate(&[1; 32]).unwrap();
        SigningKey::parse(&plain).unwrap()
    }

    #[test]
    fn only_tokens_of_this_key_are_accepted() {
        let key = generate_key();
        let other = generate_key();
        let token = key.sign(&json!({"sub": "a"})).unwrap();
        assert_eq!(key.verify(&token), Some(json!({"sub": "a"})));
        assert_eq!(other.verify(&token), None);

        let (header, rest) = token.split_once('.').unwrap();
        let (_, signature) = rest.split_once('.').unwrap();
        let forged_claims = URL_SAFE_NO_PAD.encode(r#"{"sub":"b"}"#);
        assert_eq!(key.verify(&format!("{header}.{forged_claims}.{signature}")), None);

        let unsigned_header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
        assert_eq!(key.verify(&format!("{unsigned_header}.{forged_claims}.")), None);

        for garbage in ["", ".", "..", "a.b.c", "a.b"] {
            assert_eq!(key.verify(garbage), None);
        }
    }

    #[test]
    fn the_stored_key_opens_only_with_its_secret() {
        let (plain, sealed) = generate(&[1; 32]).unwrap();
        assert_eq!(unseal(&[1; 32], &sealed), Some(plain));
        assert_eq!(unseal(&[2; 32], &sealed), None);
        assert_eq!(unseal(&[1; 32], b"short"), None);
    }

    /// The ciphertext was computed with OpenSSL, independently of this code.
    #[test]
    fn the_stored_format_is_stable() {
        let sealed = STANDARD
            .decode("AAECAwQFBgcICQoLz87wBkubf2YFbOBbrDbxedCEOuPaTn4=")
            .unwrap();
        assert_eq!(unseal(&[1; 32], &sealed).unwrap(), b"the key");
    }

    #[test]
    fn the_public_key_has_both_coordinates() {
        let public = generate_key().public();
        let key = &public["keys"][0];
        for coordinate in ["x", "y"] {
            let bytes = decode(key[coordinate].as_str().unwrap()).unwrap();
            assert_eq!(bytes.len(), 32);
        }
    }
}
