//! The keys that servers with a shared datastore have in common: the CA's key, and the encryption key for
//! Secrets.
//!
//! The first server generates them and stores them in the datastore, encrypted with the secret of its token.
//! The others are started with that token and fetch the keys, as in k3s. Each server then keeps them in its
//! data directory.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use svcnet_store::passphrase::{self, PassphraseError};
use svcnet_store::{EtcdConfig, Keyring, SharedValues};

use super::{Authority, Token, ca_file_error, files, hex};
use crate::pki::DEFAULT_CERTIFICATE_LIFETIME;

/// Name of the keys in the datastore.
const NAME: &str = "keys";
/// Name of the token's secret in the datastore, encrypted for holders of the CA's key.
const SECRETS: &str = "secrets";
/// Retries when other servers write at the same time.
const ATTEMPTS_MAX: usize = 5;

const NO_TOKEN: &str = "the datastore already belongs to a cluster: start this server with the cluster's \
                        token (--token or --token-file), which is in DATA-DIR/token of a running server";
const WRONG_TOKEN: &str = "the token cannot decrypt the cluster's keys in the datastore: use the one in \
                           DATA-DIR/token of a running server (--token)";
const TOO_MANY_CONFLICTS: &str = "other servers keep changing the keys in the datastore; try again";

/// The contents of the key files, which the datastore holds encrypted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Keys {
    ca_certificate: String,
    ca_key: String,
    encryption_keys: String,
}

struct KeyPaths {
    ca_certificate: PathBuf,
    ca_key: PathBuf,
    encryption_keys: PathBuf,
}

#[derive(Debug)]
pub struct ClusterKeys {
    values: SharedValues,
    data_dir: PathBuf,
}

impl Keys {
    fn paths(data_dir: &Path) -> KeyPaths {
        let pki = data_dir.join("pki");
        KeyPaths {
            ca_certificate: pki.join("ca.crt"),
            ca_key: pki.join("ca.key"),
            encryption_keys: data_dir.join("encryption.key"),
        }
    }

    fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let paths = Self::paths(data_dir);
        let Some(ca_certificate) = files::read(&paths.ca_certificate)? else {
            return Ok(None);
        };
        let Some(ca_key) = files::read(&paths.ca_key)? else {
            return Ok(None);
        };
        let Some(encryption_keys) = files::read(&paths.encryption_keys)? else {
            return Ok(None);
        };

        Ok(Some(Self {
            ca_certificate,
            ca_key,
            encryption_keys,
        }))
    }

    fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let paths = Self::paths(data_dir);
        files::write_private(&paths.encryption_keys, &self.encryption_keys)?;
        files::write_private(&paths.ca_key, &self.ca_key)?;
        files::write_private(&paths.ca_certificate, &self.ca_certificate)
    }

    /// Adds the missing encryption keys from a file, and returns whether there were any. The first key stays
    /// first: it is used for encryption, and running servers do not know the others.
    fn add(&mut self, file: &str) -> bool {
        let known: Vec<&str> = key_lines(&self.encryption_keys).map(key_of).collect();
        let missing: Vec<&str> = key_lines(file)
            .filter(|line| !known.contains(&key_of(line)))
            .collect();
        if missing.is_empty() {
            return false;
        }

        self.encryption_keys = format!("{}\n{}\n", self.encryption_keys.trim_end(), missing.join("\n"));
        true
    }
}

/// The lines of a key file that are not empty, without comments.
fn key_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim())
        .filter(|line| !line.is_empty())
}

fn key_of(line: &str) -> &str {
    line.split_whitespace().last().unwrap_or_default()
}

impl ClusterKeys {
    /// Fetches the datastore's keys into the data directory. An empty datastore is initialized with the keys
    /// of the data directory, or with new ones. `configured_token` is the token that the server was started
    /// with.
    pub async fn join(
        config: &EtcdConfig,
        data_dir: &Path,
        configured_token: Option<&str>,
    ) -> anyhow::Result<Self> {
        let cluster = Self {
            values: SharedValues::new(config)?,
            data_dir: data_dir.to_path_buf(),
        };

        for _ in 0..ATTEMPTS_MAX {
            let Some(sealed) = cluster.values.get(NAME).await? else {
                if cluster.create(configured_token).await? {
                    return Ok(cluster);
                }
                continue;
            };

            let (secret, keys) = cluster.open(configured_token, &sealed).await?;
            if cluster.install(&secret, keys, &sealed).await? {
                return Ok(cluster);
            }
        }
        bail!(TOO_MANY_CONFLICTS)
    }

    /// Decrypts the datastore's keys with the given token, or with the token in the data directory. If that
    /// token was revoked, a server that has the CA's key recovers the current token.
    async fn open(&self, configured_token: Option<&str>, sealed: &[u8]) -> anyhow::Result<(String, Keys)> {
        let path = self.data_dir.join("token");
        let current_token = match configured_token {
            Some(configured_token) => Some(configured_token.to_string()),
            None => files::read(&path)?,
        };
        let error_message = if current_token.is_some() {
            WRONG_TOKEN
        } else {
            NO_TOKEN
        };

        let prepared_token = Token::prepared(&path)?;
        let secrets = current_token
            .into_iter()
            .chain(prepared_token)
            .map(|text| Token::secret_of(&text).to_string())
            .collect();
        if let Some(found) = decrypt_with_any(secrets, sealed)? {
            return Ok(found);
        }

        let shared_secrets = self.shared_secrets().await?;
        decrypt_with_any(shared_secrets, sealed)?.context(error_message)
    }

    /// Writes the datastore's keys into the data directory. An encryption key that only exists there goes to
    /// the datastore, because restored Secrets may need it. Returns false if another server has changed the
    /// keys meanwhile.
    async fn install(&self, secret: &str, mut keys: Keys, previous: &Bytes) -> anyhow::Result<bool> {
        let paths = Keys::paths(&self.data_dir);
        if files::read(&paths.ca_certificate)?.is_some_and(|local| local != keys.ca_certificate) {
            bail!(
                "{} and the datastore belong to different clusters: choose another --data-dir",
                self.data_dir.display()
            );
        }

        let local_keys = files::read(&paths.encryption_keys)?.unwrap_or_default();
        let has_new_keys = keys.add(&local_keys);
        if has_new_keys {
            let sealed = seal(secret, &keys)?;
            let is_stored = self.values.put(NAME, sealed.into(), Some(previous)).await?;
            if !is_stored {
                return Ok(false);
            }
        }

        keys.write(&self.data_dir)?;
        let authority = Authority::open(&self.data_dir.join("pki"), DEFAULT_CERTIFICATE_LIFETIME)?;
        Token::set(&self.data_dir.join("token"), secret, &authority)?;
        if self.values.get(SECRETS).await?.is_none() {
            self.share_secrets(&[secret]).await?;
        }
        Ok(true)
    }

    /// Stores the secrets that may decrypt the keys, for servers that have the CA's key and an old token.
    async fn share_secrets(&self, secrets: &[&str]) -> anyhow::Result<()> {
        let Some(ca_secret) = self.authority_secret()? else {
            return Ok(());
        };
        let sealed =
            passphrase::seal(&ca_secret, SECRETS, secrets.join("\n").as_bytes()).map_err(invalid_keys)?;
        self.values.set(SECRETS, sealed.into()).await
    }

    async fn shared_secrets(&self) -> anyhow::Result<Vec<String>> {
        let Some(ca_secret) = self.authority_secret()? else {
            return Ok(Vec::new());
        };
        let sealed = self.values.get(SECRETS).await?.unwrap_or_default();
        // Decryption fails if this data directory belongs to another cluster.
        let plaintext = passphrase::open(&ca_secret, SECRETS, &sealed).unwrap_or_default();
        Ok(String::from_utf8_lossy(&plaintext)
            .lines()
            .map(str::to_string)
            .collect())
    }

    fn authority_secret(&self) -> anyhow::Result<Option<String>> {
        let paths = Keys::paths(&self.data_dir);
        if !paths.ca_certificate.exists() || !paths.ca_key.exists() {
            return Ok(None);
        }
        let authority = Authority::open(&self.data_dir.join("pki"), DEFAULT_CERTIFICATE_LIFETIME)?;
        Ok(Some(hex(&authority.derived_secret("datastore"))))
    }

    /// Stores keys in a datastore that has none: those of the data directory, or new ones. Returns false if
    /// another server stored its keys first.
    async fn create(&self, configured_token: Option<&str>) -> anyhow::Result<bool> {
        let paths = Keys::paths(&self.data_dir);
        let has_keys = Authority::exists(&self.data_dir.join("pki"))?;
        // The cluster is being moved from the embedded store.
        if !has_keys && self.data_dir.join("store/FORMAT").exists() {
            return Err(ca_file_error(
                &paths.ca_certificate,
                "is missing, but the data directory contains a cluster",
            ));
        }

        // New keys are staged in a separate directory until the datastore has accepted them.
        let dir = if has_keys {
            self.data_dir.clone()
        } else {
            self.data_dir.join("founding")
        };
        let authority = Authority::open(&dir.join("pki"), DEFAULT_CERTIFICATE_LIFETIME)?;

        // Restored Secrets need the existing encryption key.
        if !has_keys && let Some(keys) = files::read(&paths.encryption_keys)? {
            files::write_private(&dir.join("encryption.key"), &keys)?;
        }
        Keyring::open_or_create(&dir.join("encryption.key"))?;

        if let Some(configured_token) = configured_token {
            Token::set(
                &self.data_dir.join("token"),
                Token::secret_of(configured_token),
                &authority,
            )?;
        }
        let token = Token::open(&self.data_dir.join("token"), &authority)?;

        let keys = Keys::read(&dir)?.ok_or_else(|| invalid_keys("a key file is missing"))?;
        let sealed = seal(token.secret(), &keys)?;
        let is_stored = self.values.put(NAME, sealed.into(), None).await?;
        if is_stored {
            keys.write(&self.data_dir)?;
            self.share_secrets(&[token.secret()]).await?;
        } else if configured_token.is_none() {
            // This token belongs to the keys that were not accepted.
            _ = fs::remove_file(self.data_dir.join("token"));
        }

        if !has_keys {
            _ = fs::remove_dir_all(&dir);
        }
        Ok(is_stored)
    }

    /// Re-encrypts the keys with another secret, so that the previous one no longer decrypts them.
    pub(crate) async fn rekey(&self, old_secret: &str, new_secret: &str) -> anyhow::Result<()> {
        let stored = self
            .values
            .get(NAME)
            .await?
            .ok_or_else(|| invalid_keys("they are missing"))?;

        let mut candidates = vec![old_secret.to_string()];
        candidates.extend(self.shared_secrets().await?);
        let (old_secret, keys) = decrypt_with_any(candidates, &stored)?.context(WRONG_TOKEN)?;

        let sealed = seal(new_secret, &keys)?;
        self.share_secrets(&[new_secret, &old_secret]).await?;
        let is_stored = self.values.put(NAME, sealed.into(), Some(&stored)).await?;
        ensure!(is_stored, TOO_MANY_CONFLICTS);
        Ok(())
    }
}

/// The first of the secrets that decrypts the keys.
fn decrypt_with_any(secrets: Vec<String>, sealed: &[u8]) -> anyhow::Result<Option<(String, Keys)>> {
    for secret in secrets {
        match passphrase::open(&secret, NAME, sealed) {
            Ok(plaintext) => {
                let keys: Keys = serde_json::from_slice(&plaintext).map_err(invalid_keys)?;
                return Ok(Some((secret, keys)));
            }
            Err(PassphraseError::Other) => {}
            Err(error) => return Err(invalid_keys(error)),
        }
    }
    Ok(None)
}

fn invalid_keys(reason: impl fmt::Display) -> anyhow::Error {
    anyhow!("the keys in the datastore are invalid: {reason}")
}

fn seal(secret: &str, keys: &Keys) -> anyhow::Result<Vec<u8>> {
    let plaintext = serde_json::to_vec(keys).map_err(invalid_keys)?;
    passphrase::seal(secret, NAME, &plaintext).map_err(invalid_keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_both_sides_are_kept() {
        let mut keys = Keys {
            ca_certificate: String::new(),
            ca_key: String::new(),
            encryption_keys: "# explained\nkey1 AAA=\n".to_string(),
        };

        assert!(!keys.add("other-name AAA= # the same\n\n"));
        assert!(keys.add("key2 BBB=\nkey1 AAA=\n"));
        assert_eq!(keys.encryption_keys, "# explained\nkey1 AAA=\nkey2 BBB=\n");
    }
}
