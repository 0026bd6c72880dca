//! The server's join token, stored in a file for administrators.

use std::path::{Path, PathBuf};

use super::{Authority, files, hex};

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

    /// The secret in a token, or the whole string if a user chose a plain secret.
    pub fn secret_of(text: &str) -> &str {
        let text = text.trim();
        text.split_once("::").map_or(text, |(_, secret)| secret)
    }

    pub(crate) fn secret(&self) -> &str {
        Self::secret_of(&self.text)
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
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

    pub(crate) fn write(&self) -> anyhow::Result<()> {
        files::write_private(&self.path, &format!("{}\n", self.text))?;
        _ = std::fs::remove_file(self.path.with_extension(NEXT));
        Ok(())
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

fn new_secret() -> String {
    format!("server:{}", hex(&rand::random::<[u8; 16]>()))
}
