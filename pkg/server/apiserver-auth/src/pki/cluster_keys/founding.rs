//! Stores the keys in a datastore that has none: a new one, or one that was filled from a snapshot.

use serde_json::Value;
use svcnet_apiserver_object::records::Records;
use svcnet_store::{CollectionSpec, EtcdConfig, KeyFile, Keyring, Store};

use super::ClusterKeys;
use super::sealed::{Ca, Keys, Version};
use crate::pki::token::{COLLECTION, SERVER_ID, new_secret};
use crate::pki::{Authority, Token, ca_file_error, files};

impl ClusterKeys {
    /// Stores the keys of the data directory, or new ones. Returns false if another server was first.
    pub(super) async fn found(
        &self,
        config: &EtcdConfig,
        configured_token: Option<&str>,
    ) -> anyhow::Result<bool> {
        let has_ca = Authority::exists(&self.local.pki())?;
        // The cluster is being moved from the embedded store.
        if !has_ca && self.local.data_dir.join("store/FORMAT").try_exists()? {
            return Err(ca_file_error(
                &self.local.pki().join("ca.crt"),
                "is missing, but the data directory contains a cluster",
            ));
        }

        let ca = match self.local.ca()? {
            Some(ca) => ca,
            None => Ca::generate()?,
        };
        // Restored Secrets need the existing encryption keys.
        let key_file = match Keyring::read_file(&self.local.key_path())? {
            Some(file) => file,
            None => KeyFile::generate()?,
        };

        let restored_hash = if has_ca { token_hash(config).await? } else { None };
        let secret = self.first_secret(&ca, configured_token, restored_hash.as_deref())?;
        let keys = Keys {
            ca,
            encryption_keys: key_file.text(),
        };
        let version = Version::seal(secret, keys).await?;

        // After a crash, the prepared token fetches the keys that the datastore has accepted.
        let token = self.local.token(&version)?;
        token.prepare()?;
        let secrets = version.secrets().await?;
        let is_stored = self.put(None, &version, vec![secrets]).await?;
        if is_stored {
            self.local.write(&version)?;
        }
        token.discard_prepared();
        Ok(is_stored)
    }

    /// Chooses the token's secret. `restored_hash` is the hash of the token at the time of the snapshot.
    fn first_secret(
        &self,
        ca: &Ca,
        configured_token: Option<&str>,
        restored_hash: Option<&str>,
    ) -> anyhow::Result<String> {
        let path = self.local.token_path();
        let configured = Token::unless_revoked(&path, configured_token)?;
        let stored = files::read(&path)?.filter(|text| !Token::secret_of(text).is_empty());
        let secrets: Vec<_> = configured
            .into_iter()
            .chain(stored.as_deref())
            .map(Token::secret_of)
            .collect();

        if let Some(hash) = restored_hash
            && stored.is_some()
        {
            let mut is_known = Token::is_revoked_hash(&path, hash)?;
            for secret in &secrets {
                is_known |= Token::for_ca(secret, &path, &ca.certificate)?.hash() == hash;
            }

            // This server has missed a rotation, so its own tokens may be the revoked ones.
            if !is_known {
                tracing::warn!(file = %path.display(), "the snapshot is from another server token than this one: generating a new one");
                if let Some(configured) = configured {
                    Token::record_revoked(&path, configured)?;
                }
                return Ok(new_secret());
            }
        }
        Ok(secrets.first().map_or_else(new_secret, ToString::to_string))
    }
}

/// The hash of the server token among the objects of the datastore.
async fn token_hash(config: &EtcdConfig) -> anyhow::Result<Option<String>> {
    let spec = CollectionSpec {
        name: COLLECTION.to_string(),
        ..CollectionSpec::default()
    };
    let store = Store::open_etcd(config, &[spec], None).await?;
    store.close().await;

    let record = Records::new(&store, COLLECTION).get::<Value>(SERVER_ID);
    Ok(record.and_then(|(record, _)| record["hash"].as_str().map(str::to_string)))
}
