//! Keeps a store's keyring current while other servers rotate the keys.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::{Mutex, Notify};

use crate::key_file::KeyFile;
use crate::keyring::{self, Keyring};

/// Reads the encryption keys that the servers of an etcd share.
pub trait KeySource: fmt::Debug + Send + Sync {
    /// The name of the [shared value](crate::SharedValues) that contains the keys.
    fn value_name(&self) -> &'static str;

    /// Reads the current keys. It must not wait for the store, whose watch may be waiting for it.
    fn fetch(&self) -> Pin<Box<dyn Future<Output = anyhow::Result<KeyFile>> + Send + '_>>;
}

#[derive(Debug)]
pub(crate) struct KeyFollower {
    pub(super) keyring: Arc<Keyring>,
    pub(super) source: Box<dyn KeySource>,
    /// Notified when the keys may have changed, or an object is not encrypted with the current one.
    pub(super) changed: Notify,
    /// Keeps an older response from replacing a newer one.
    reloading: Mutex<()>,
}

impl KeyFollower {
    pub(crate) fn new(keyring: Arc<Keyring>, source: Box<dyn KeySource>) -> Self {
        Self {
            keyring,
            source,
            changed: Notify::new(),
            reloading: Mutex::default(),
        }
    }

    pub(super) async fn reload(&self) -> anyhow::Result<()> {
        let _reloading = self.reloading.lock().await;
        let keys = self.source.fetch().await?;
        self.keyring.replace(&keys);
        Ok(())
    }

    /// Fetches the key of a stored value, if the keyring lacks it. A key is shared before its first use.
    pub(super) async fn prepare_for(&self, stored: &[u8]) -> anyhow::Result<()> {
        if !keyring::is_sealed(stored) || self.keyring.is_current(stored) {
            return Ok(());
        }

        self.changed.notify_one();
        if self.keyring.has_key_of(stored) {
            return Ok(());
        }
        self.reload().await
    }
}
