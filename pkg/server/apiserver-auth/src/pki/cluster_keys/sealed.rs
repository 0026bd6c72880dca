//! The cluster's keys as the datastore holds them.
//!
//! | shared value | content | encrypted with |
//! |---|---|---|
//! | `keys` | the CA and the encryption keys | the secret of the server token |
//! | `secrets` | that secret | the CA's key |
//! | `secrets/HASH` | the secret at the time when the CA with this hash was replaced | that CA's key |
//!
//! So a server that has missed a new token or CA still gets the keys. A replaced CA stops giving access at
//! the next rotation of the token.

use std::fmt;
use std::path::Path;

use anyhow::anyhow;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use svcnet_runtime::task::spawn_blocking;
use svcnet_store::KeyFile;
use svcnet_store::passphrase::{self, PassphraseError};

use crate::pki::authority::derive_secret;
use crate::pki::{Authority, hex};

pub(super) const KEYS: &str = "keys";
pub(super) const SECRETS: &str = "secrets";

/// The contents of the key files. Servers of earlier releases would drop any further field.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Keys {
    #[serde(flatten)]
    pub(super) ca: Ca,
    pub(super) encryption_keys: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Ca {
    #[serde(rename = "caCertificate")]
    pub(super) certificate: String,
    #[serde(rename = "caKey")]
    pub(super) key: String,
}

/// One version of the value `keys`.
#[derive(Clone)]
pub(super) struct Version {
    pub(super) sealed: Bytes,
    pub(super) secret: String,
    pub(super) keys: Keys,
}

impl Keys {
    pub(super) fn key_file(&self) -> anyhow::Result<KeyFile> {
        KeyFile::parse(Path::new("in etcd"), &self.encryption_keys).map_err(invalid_keys)
    }
}

impl Ca {
    pub(super) fn generate() -> anyhow::Result<Self> {
        let (certificate, key) = Authority::generate(jiff::Timestamp::now().as_second())?;
        Ok(Self { certificate, key })
    }

    pub(super) async fn seal_secret(&self, secret: &str) -> anyhow::Result<Bytes> {
        seal(self.passphrase()?, SECRETS, secret.into()).await
    }

    /// The secrets in a value; earlier releases store two. Empty for a damaged or foreign CA.
    pub(super) async fn open_secrets(&self, sealed: Bytes) -> Vec<String> {
        let Ok(passphrase) = self.passphrase() else {
            return Vec::new();
        };
        let Ok(Some(plain)) = open(passphrase, SECRETS, sealed).await else {
            return Vec::new();
        };
        String::from_utf8_lossy(&plain)
            .lines()
            .map(str::to_string)
            .collect()
    }

    fn passphrase(&self) -> anyhow::Result<String> {
        let key = rcgen::KeyPair::from_pem(&self.key).map_err(invalid_keys)?;
        Ok(hex(&derive_secret(&key, "datastore")))
    }
}

impl Version {
    pub(super) async fn seal(secret: String, keys: Keys) -> anyhow::Result<Self> {
        let plain = serde_json::to_vec(&keys).map_err(invalid_keys)?;
        let sealed = seal(secret.clone(), KEYS, plain).await?;
        Ok(Self { sealed, secret, keys })
    }

    /// Decrypts the keys with the first of the secrets that fits.
    pub(super) async fn open(secrets: Vec<String>, sealed: &Bytes) -> anyhow::Result<Option<Self>> {
        for secret in secrets {
            if let Some(plain) = open(secret.clone(), KEYS, sealed.clone()).await? {
                let keys = serde_json::from_slice(&plain).map_err(invalid_keys)?;
                let sealed = sealed.clone();
                return Ok(Some(Self { sealed, secret, keys }));
            }
        }
        Ok(None)
    }

    /// The value `secrets` for this version, with its name.
    pub(super) async fn secrets(&self) -> anyhow::Result<(String, Bytes)> {
        Ok((SECRETS.to_string(), self.keys.ca.seal_secret(&self.secret).await?))
    }
}

/// The name of the value that exists once the CA with this certificate has been replaced.
pub(super) fn handover_name(certificate: &str) -> String {
    format!("{SECRETS}/{}", hex(&Sha256::digest(certificate)))
}

pub(super) fn invalid_keys(reason: impl fmt::Display) -> anyhow::Error {
    anyhow!("the keys in the datastore are invalid: {reason}")
}

/// Deriving a key from a passphrase is slow by design, so it must not occupy a worker of the runtime.
async fn seal(passphrase: String, name: &'static str, plain: Vec<u8>) -> anyhow::Result<Bytes> {
    let sealed = spawn_blocking(move || passphrase::seal(&passphrase, name, &plain)).await?;
    Ok(sealed.map_err(invalid_keys)?.into())
}

async fn open(passphrase: String, name: &'static str, sealed: Bytes) -> anyhow::Result<Option<Vec<u8>>> {
    match spawn_blocking(move || passphrase::open(&passphrase, name, &sealed)).await? {
        Ok(plain) => Ok(Some(plain)),
        Err(PassphraseError::Other) => Ok(None),
        Err(error) => Err(invalid_keys(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_stable() {
        let stored = r#"{"caCertificate":"a","caKey":"b","encryptionKeys":"c"}"#;
        let keys: Keys = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&keys).unwrap(), stored);
    }
}
