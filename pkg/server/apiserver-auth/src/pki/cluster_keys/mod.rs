//! The keys that servers with a shared datastore have in common: the CA, the encryption keys for Secrets, and
//! the server token.
//!
//! The first server generates them and stores them in the datastore, encrypted with the secret of its token.
//! The others are started with that token and fetch the keys, as in k3s.
//!
//! From then on, the datastore decides. Each server keeps copies in its data directory, for backups and for
//! founding a new datastore. They may be from any time in the past, so they can only add encryption keys
//! ([`KeyFile::merge`]). Every change is one transaction in the datastore, and the files follow it.

mod founding;
mod local;
mod rotation;
mod sealed;

use std::fmt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use svcnet_runtime::task::spawn_blocking;
use svcnet_store::{EtcdConfig, KeyFile, KeySource, SharedValues};
use tokio::sync::Mutex;

use self::local::LocalKeys;
use self::sealed::{Ca, KEYS, Keys, SECRETS, Version, handover_name, invalid_keys};
use super::Token;

/// Retries when other servers write at the same time.
const ATTEMPTS_MAX: usize = 5;

const NO_TOKEN: &str = "the datastore already belongs to a cluster: start this server with the cluster's \
                        token (--token or --token-file), which is in DATA-DIR/token of a running server";
const WRONG_TOKEN: &str = "the token cannot decrypt the cluster's keys in the datastore: use the one in \
                           DATA-DIR/token of a running server (--token)";
const TOO_MANY_CONFLICTS: &str = "other servers keep changing the keys in the datastore; try again";

/// Clones share their state.
#[derive(Clone)]
pub struct ClusterKeys {
    values: Arc<SharedValues>,
    local: LocalKeys,
    /// The version that was last read or written. It saves the slow decryption.
    known: Arc<Mutex<Option<Version>>>,
    /// Keeps an older version from replacing a newer one in the files.
    saving: Arc<Mutex<()>>,
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterKeys")
            .field("local", &self.local)
            .finish_non_exhaustive()
    }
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
        let cluster = Self::new(config, data_dir)?;
        if cluster.values.get(KEYS).await?.is_none() && cluster.found(config, configured_token).await? {
            return Ok(cluster);
        }

        let secrets = cluster.local.secrets(configured_token)?;
        let refusal = if secrets.is_empty() { NO_TOKEN } else { WRONG_TOKEN };
        let sealed = cluster.sealed().await?;
        let version = cluster
            .open(&sealed, secrets, cluster.local.ca()?)
            .await?
            .context(refusal)?;
        *cluster.known.lock().await = Some(version.clone());

        cluster.check_ca(&version).await?;
        if let Some(local) = cluster.local.key_file()?
            && !version.keys.key_file()?.merge(&local)
        {
            tracing::warn!(
                file = %cluster.local.key_path().display(),
                "the cluster encrypts with another key than the first one of this file, which is updated: \
                 only a new key above the cluster's current one starts a rotation"
            );
        }
        cluster.update_files().await?;

        if let Some(configured) = configured_token
            && Token::secret_of(configured) != version.secret
        {
            Token::record_revoked(&cluster.local.token_path(), configured)?;
        }
        // Earlier releases write this value separately.
        if cluster.values.get(SECRETS).await?.is_none() {
            let secrets = version.secrets().await?;
            cluster.values.put_all(KEYS, Some(&sealed), vec![secrets]).await?;
        }
        Ok(cluster)
    }

    /// Copies the cluster's keys to the data directory, after sharing the encryption keys that only exist
    /// there.
    pub async fn update_files(&self) -> anyhow::Result<()> {
        let _saving = self.saving.lock().await;
        for _ in 0..ATTEMPTS_MAX {
            let version = self.current().await?;
            // A mistake in the key file must not keep a revoked token on the disk.
            self.save_token(&version).await?;

            let mut merged = version.keys.key_file()?;
            if let Some(local) = self.with_files(LocalKeys::key_file).await? {
                merged.merge(&local);
            }
            if let Some(version) = self.put_key_file(version, &merged).await? {
                return self.with_files(move |local| local.write(&version)).await;
            }
        }
        bail!(TOO_MANY_CONFLICTS)
    }

    /// Like [`Self::update_files`], but does not depend on the file of the encryption keys.
    pub(crate) async fn update_token_file(&self) -> anyhow::Result<()> {
        let _saving = self.saving.lock().await;
        let version = self.current().await?;
        self.save_token(&version).await
    }

    async fn save_token(&self, version: &Version) -> anyhow::Result<()> {
        let certificate = self.with_files(LocalKeys::ca_certificate).await?;
        ensure!(
            certificate.is_none_or(|local| local == version.keys.ca.certificate),
            "the cluster has another CA than this server: restart the server"
        );

        let token = self.local.token(version)?;
        spawn_blocking(move || token.supersede_stored()).await??;
        Ok(())
    }

    /// The token that decrypts the keys at present.
    pub(crate) async fn token(&self) -> anyhow::Result<Token> {
        self.local.token(&self.current().await?)
    }

    fn new(config: &EtcdConfig, data_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            values: Arc::new(SharedValues::new(config)?),
            local: LocalKeys {
                data_dir: data_dir.to_path_buf(),
            },
            known: Arc::default(),
            saving: Arc::default(),
        })
    }

    /// Moves a CA aside that the cluster has replaced, and refuses that of another cluster.
    async fn check_ca(&self, version: &Version) -> anyhow::Result<()> {
        let local = self.local.ca_certificate()?;
        let Some(local) = local.filter(|local| *local != version.keys.ca.certificate) else {
            return Ok(());
        };

        ensure!(
            self.values.get(&handover_name(&local)).await?.is_some(),
            "{} and the datastore belong to different clusters: choose another --data-dir. If its CA is only \
             damaged or outdated, move {} away",
            self.local.data_dir.display(),
            self.local.pki().display()
        );
        if let Some(aside) = self.local.move_ca_aside(version)? {
            tracing::info!(previous = %aside.display(), "the cluster has a new CA");
        }
        Ok(())
    }

    async fn sealed(&self) -> anyhow::Result<Bytes> {
        self.values
            .get(KEYS)
            .await?
            .ok_or_else(|| invalid_keys("they are missing"))
    }

    /// Reads the keys from the datastore. It needs no file, so it works on a failed disk.
    async fn current(&self) -> anyhow::Result<Version> {
        let mut known = self.known.lock().await;
        let previous = known.clone().context(NO_TOKEN)?;
        let sealed = self.sealed().await?;
        if sealed == previous.sealed {
            return Ok(previous);
        }

        let opened = self
            .open(&sealed, vec![previous.secret], Some(previous.keys.ca))
            .await?;
        Ok(known.insert(opened.context(WRONG_TOKEN)?).clone())
    }

    /// Decrypts the keys with one of the secrets. If these are revoked, the CA recovers the current one.
    async fn open(
        &self,
        sealed: &Bytes,
        secrets: Vec<String>,
        ca: Option<Ca>,
    ) -> anyhow::Result<Option<Version>> {
        if let Some(version) = Version::open(secrets, sealed).await? {
            return Ok(Some(version));
        }
        let Some(ca) = ca else { return Ok(None) };

        let shared = match self.values.get(&handover_name(&ca.certificate)).await? {
            Some(handover) => handover,
            None => self.values.get(SECRETS).await?.unwrap_or_default(),
        };
        Version::open(ca.open_secrets(shared).await, sealed).await
    }

    /// Stores a version together with other values. Returns false if the keys are no longer `before`.
    async fn put(
        &self,
        before: Option<&Bytes>,
        version: &Version,
        mut values: Vec<(String, Bytes)>,
    ) -> anyhow::Result<bool> {
        values.push((KEYS.to_string(), version.sealed.clone()));
        let mut known = self.known.lock().await;
        let is_stored = self.values.put_all(KEYS, before, values).await?;
        if is_stored {
            *known = Some(version.clone());
        }
        Ok(is_stored)
    }

    /// Stores encryption keys if they differ. `None` if another server has changed the keys meanwhile.
    async fn put_key_file(&self, before: Version, file: &KeyFile) -> anyhow::Result<Option<Version>> {
        if before.keys.key_file()? == *file {
            return Ok(Some(before));
        }

        let keys = Keys {
            ca: before.keys.ca,
            encryption_keys: file.text(),
        };
        let version = Version::seal(before.secret, keys).await?;
        let is_stored = self.put(Some(&before.sealed), &version, Vec::new()).await?;
        Ok(is_stored.then_some(version))
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&LocalKeys) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let local = self.local.clone();
        spawn_blocking(move || work(&local)).await?
    }
}

impl KeySource for ClusterKeys {
    fn value_name(&self) -> &'static str {
        KEYS
    }

    fn fetch(&self) -> Pin<Box<dyn Future<Output = anyhow::Result<KeyFile>> + Send + '_>> {
        Box::pin(async { self.current().await?.keys.key_file() })
    }
}
