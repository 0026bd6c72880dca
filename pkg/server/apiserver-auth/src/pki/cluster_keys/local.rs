//! A server's own copies of the cluster's keys.

use std::path::PathBuf;

use anyhow::Context as _;
use svcnet_store::{KeyFile, Keyring, KeyringError, unused_backup_path};

use super::sealed::{Ca, Version};
use crate::pki::{Token, files};

#[derive(Debug, Clone)]
pub(super) struct LocalKeys {
    pub(super) data_dir: PathBuf,
}

impl LocalKeys {
    pub(super) fn pki(&self) -> PathBuf {
        self.data_dir.join("pki")
    }

    pub(super) fn token_path(&self) -> PathBuf {
        self.data_dir.join("token")
    }

    pub(super) fn key_path(&self) -> PathBuf {
        self.data_dir.join("encryption.key")
    }

    pub(super) fn ca_certificate(&self) -> anyhow::Result<Option<String>> {
        files::read(&self.pki().join("ca.crt"))
    }

    pub(super) fn ca(&self) -> anyhow::Result<Option<Ca>> {
        let key = files::read(&self.pki().join("ca.key"))?;
        Ok(self
            .ca_certificate()?
            .zip(key)
            .map(|(certificate, key)| Ca { certificate, key }))
    }

    /// `None` if the file is missing or has no key.
    pub(super) fn key_file(&self) -> anyhow::Result<Option<KeyFile>> {
        match Keyring::read_file(&self.key_path()) {
            Err(KeyringError::Empty { .. }) => Ok(None),
            file => Ok(file?),
        }
    }

    /// The secrets that may decrypt the cluster's keys.
    pub(super) fn secrets(&self, configured_token: Option<&str>) -> anyhow::Result<Vec<String>> {
        let stored = files::read(&self.token_path())?;
        let prepared = Token::prepared(&self.token_path())?;
        let tokens = [stored.as_deref(), configured_token, prepared.as_deref()];

        let mut secrets: Vec<_> = tokens
            .into_iter()
            .flatten()
            .map(|text| Token::secret_of(text).to_string())
            .collect();
        secrets.dedup();
        Ok(secrets)
    }

    pub(super) fn token(&self, version: &Version) -> anyhow::Result<Token> {
        Token::for_ca(&version.secret, &self.token_path(), &version.keys.ca.certificate)
    }

    /// Writes the files that differ. The token comes first: after a crash, it fetches the others.
    pub(super) fn write(&self, version: &Version) -> anyhow::Result<()> {
        self.token(version)?.supersede_stored()?;
        files::update_private(&self.key_path(), &version.keys.encryption_keys)?;
        files::update_private(&self.pki().join("ca.key"), &version.keys.ca.key)?;
        files::update_private(&self.pki().join("ca.crt"), &version.keys.ca.certificate)
    }

    /// Makes room for the CA of `version`. Returns the new path of the previous one.
    pub(super) fn move_ca_aside(&self, version: &Version) -> anyhow::Result<Option<PathBuf>> {
        // The previous CA may be this server's only access to the keys.
        self.token(version)?.supersede_stored()?;

        let pki = self.pki();
        let aside = unused_backup_path(&pki);
        let renamed = svcnet_files::if_found(svcnet_files::rename(&pki, &aside))
            .with_context(|| format!("cannot rename {}", pki.display()))?;
        Ok(renamed.map(|()| aside))
    }
}
