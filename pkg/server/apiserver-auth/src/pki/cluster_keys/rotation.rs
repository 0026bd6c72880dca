//! Replaces the token, the encryption key and the CA.
//!
//! The encryption key changes in four steps: the new key is shared, it becomes the one that encrypts, the
//! objects are re-encrypted, and the old key is retired. The datastore records the progress, so any server
//! continues after a crash.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use svcnet_store::{EtcdConfig, Store};

use super::sealed::{Ca, KEYS, Keys, Version, handover_name};
use super::{ATTEMPTS_MAX, ClusterKeys, TOO_MANY_CONFLICTS};
use crate::pki::token::new_secret;

impl ClusterKeys {
    /// Re-encrypts the keys with another secret, so that the previous one no longer decrypts them.
    pub(crate) async fn rekey(&self, secret: &str) -> anyhow::Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let before = self.current().await?;
            let version = Version::seal(secret.to_string(), before.keys).await?;
            let secrets = version.secrets().await?;
            if self.put(Some(&before.sealed), &version, vec![secrets]).await? {
                return Ok(());
            }
        }
        bail!(TOO_MANY_CONFLICTS)
    }

    /// Continues a rotation of the encryption key, for up to `objects_max` objects. Returns whether it is
    /// complete. All running servers must be able to fetch a new key.
    pub async fn continue_rotation(&self, store: &Store, objects_max: usize) -> anyhow::Result<bool> {
        let version = self.current().await?;
        let mut file = version.keys.key_file()?;
        let is_rotating = file.is_rotating();

        file.promote_next();
        let Some(version) = self.put_key_file(version, &file).await? else {
            return Ok(false);
        };
        // Even after a rotation, a restore or a delayed write can store an object with a retired key.
        if !store.reencrypt(objects_max).await? {
            return Ok(false);
        }

        file.retire_previous();
        let is_complete = self.put_key_file(version, &file).await?.is_some();
        if is_rotating && is_complete {
            tracing::info!("all Secrets are encrypted with the first key; the other keys are retired");
        }
        Ok(is_complete)
    }

    /// Replaces the CA and the token of a cluster whose servers are stopped, and starts a rotation of the
    /// encryption key: the holder of the CA could obtain both. Returns the new path of the previous CA.
    ///
    /// If nothing in the data directory decrypts the cluster's keys, its own encryption keys replace them,
    /// provided that `check_local_keys` succeeds.
    pub async fn replace_all(
        config: &EtcdConfig,
        data_dir: &Path,
        check_local_keys: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Option<PathBuf>> {
        let cluster = Self::new(config, data_dir)?;
        let local = &cluster.local;
        let sealed = cluster.values.get(KEYS).await?;
        let before = match &sealed {
            Some(sealed) => cluster.open(sealed, local.secrets(None)?, local.ca()?).await?,
            None => None,
        };

        let mut file = if let Some(before) = &before {
            before.keys.key_file()?
        } else {
            let refusal = format!(
                "{} does not have the keys of this cluster: copy DATA-DIR/token from another server or a \
                 backup. If none has it, restore encryption.key, and move pki away",
                data_dir.display()
            );
            // With an intact CA, the directory is outdated or belongs to another cluster.
            ensure!(sealed.is_none() || local.ca()?.is_none(), refusal);
            check_local_keys.await.context(refusal.clone())?;
            local.key_file()?.context(refusal)?
        };
        if let Some(own) = local.key_file()? {
            file.merge(&own);
        }
        file.generate_next()?;

        let keys = Keys {
            ca: Ca::generate()?,
            encryption_keys: file.text(),
        };
        let version = Version::seal(new_secret(), keys).await?;
        let mut values = vec![version.secrets().await?];
        if let Some(before) = &before {
            let ca = &before.keys.ca;
            values.push((
                handover_name(&ca.certificate),
                ca.seal_secret(&version.secret).await?,
            ));
            // An interrupted run may have left the only copy in the prepared token.
            local.token(before)?.supersede_stored()?;
        }

        local.token(&version)?.prepare()?;
        ensure!(
            cluster.put(sealed.as_ref(), &version, values).await?,
            TOO_MANY_CONFLICTS
        );
        let aside = local.move_ca_aside(&version)?;
        local.write(&version)?;
        Ok(aside)
    }
}
