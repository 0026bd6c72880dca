//! The server's join token, stored in a file for administrators.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};

use super::{Authority, files, hex};

/// Collection of tokens, revocations and heartbeat generations.
pub(crate) const COLLECTION: &str = "tokens.svcnet.io";
/// Id of the server's own join token.
pub(crate) const SERVER_ID: &str = "server";
/// File extension of the hashes of revoked tokens, one per line. The settings may still contain such a token.
const REVOKED: &str = "revoked";
/// File extension of a token that is about to replace the current one.
const NEXT: &str = "next";

/// The join token: `K10<sha256 of the CA>::server:<secret>`.
#[derive(Clone)]
pub struct Token {
    text: String,
    path: PathBuf,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(…)")
    }
}

impl Token {
    /// Loads the token, or creates one. Its hash of the CA is updated.
    pub fn open(path: &Path, authority: &Authority) -> anyhow::Result<Self> {
        let stored = files::read(path)?.unwrap_or_default();
        let secret = match stored.trim().split_once("::") {
            Some((_, secret)) if !secret.is_empty() => secret.to_string(),
            _ => new_secret(),
        };
        Self::set(path, &secret, authority)
    }

    /// Writes a token with this secret to the file.
    pub fn set(path: &Path, secret: &str, authority: &Authority) -> anyhow::Result<Self> {
        let token = Self::of(secret, path, authority);
        if files::read(path)?.as_deref() != Some(&format!("{}\n", token.text)) {
            token.write()?;
        }
        Ok(token)
    }

    /// The token of the settings, unless it was revoked. `path` is the token's file.
    pub fn unless_revoked<'a>(path: &Path, configured: Option<&'a str>) -> anyhow::Result<Option<&'a str>> {
        if let Some(text) = configured
            && Self::is_revoked_hash(path, &hash(Self::secret_of(text)))?
        {
            tracing::warn!(
                "ignoring the token of --token or --token-file, which was revoked: remove the setting"
            );
            return Ok(None);
        }
        Ok(configured)
    }

    /// Revokes the token in a file, so that the server generates a new one.
    pub fn revoke_stored(path: &Path) -> anyhow::Result<()> {
        if let Some(stored) = files::read(path)? {
            Self::record_revoked(path, &stored)?;
        }
        svcnet_files::remove(path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Records the hash of the secret, which settings contain, and of the whole token, which snapshots do.
    pub(super) fn record_revoked(path: &Path, text: &str) -> anyhow::Result<()> {
        let path = path.with_extension(REVOKED);
        let stored = files::read(&path)?.unwrap_or_default();
        let mut hashes: BTreeSet<_> = stored.lines().map(str::to_string).collect();
        hashes.extend([hash(Self::secret_of(text)), hash(text.trim())]);

        let lines: String = hashes.into_iter().map(|hash| hash + "\n").collect();
        files::update_private(&path, &lines)
    }

    pub(super) fn is_revoked_hash(path: &Path, hash: &str) -> anyhow::Result<bool> {
        let stored = files::read(&path.with_extension(REVOKED))?.unwrap_or_default();
        Ok(stored.lines().any(|line| line == hash))
    }

    /// Writes this token to its file, and records the one that was there as revoked.
    pub(crate) fn supersede_stored(&self) -> anyhow::Result<()> {
        match files::read(&self.path)? {
            Some(stored) if stored.trim() == self.text => return Ok(()),
            Some(stored) if Self::secret_of(&stored) != self.secret() => {
                Self::record_revoked(&self.path, &stored)?
            }
            _ => {}
        }
        self.write()
    }

    /// The secret in a token, or the whole string if a user chose a plain secret.
    pub fn secret_of(text: &str) -> &str {
        let text = text.trim();
        text.split_once("::").map_or(text, |(_, secret)| secret)
    }

    pub(crate) fn secret(&self) -> &str {
        Self::secret_of(&self.text)
    }

    pub(crate) fn hash(&self) -> String {
        hash(&self.text)
    }

    /// A replacement for this token, not yet written.
    pub(crate) fn regenerate(&self, authority: &Authority) -> Self {
        Self::of(&new_secret(), &self.path, authority)
    }

    fn of(secret: &str, path: &Path, authority: &Authority) -> Self {
        Self {
            text: format!("K10{}::{secret}", authority.sha256_hex()),
            path: path.to_path_buf(),
        }
    }

    /// The token for the CA with this certificate, not yet written.
    pub(super) fn for_ca(secret: &str, path: &Path, pem: &str) -> anyhow::Result<Self> {
        let der =
            CertificateDer::from_pem_slice(pem.as_bytes()).context("the CA's certificate is invalid")?;
        Ok(Self {
            text: format!("K10{}::{secret}", hex(&Sha256::digest(&der))),
            path: path.to_path_buf(),
        })
    }

    fn write(&self) -> anyhow::Result<()> {
        files::write_private(&self.path, &format!("{}\n", self.text))?;
        self.discard_prepared();
        Ok(())
    }

    pub(super) fn discard_prepared(&self) {
        _ = std::fs::remove_file(self.path.with_extension(NEXT));
    }

    /// Writes the token next to the current one, before anything depends on it.
    pub(crate) fn prepare(&self) -> anyhow::Result<()> {
        files::write_private(&self.path.with_extension(NEXT), &format!("{}\n", self.text))
    }

    /// The prepared token of an unfinished rotation.
    pub(crate) fn prepared(path: &Path) -> anyhow::Result<Option<String>> {
        files::read(&path.with_extension(NEXT))
    }
}

pub(crate) fn hash(secret: &str) -> String {
    hex(&Sha256::digest(secret))
}

pub(super) fn new_secret() -> String {
    format!("server:{}", hex(&rand::random::<[u8; 16]>()))
}
