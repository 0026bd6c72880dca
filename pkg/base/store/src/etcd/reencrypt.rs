//! Encrypts the objects in etcd with the current key.
//!
//! Each write requires that neither the object nor the keys have changed. Several servers can therefore do
//! this at once, and none can return an object to an older key.

use anyhow::{Context as _, anyhow};

use super::Etcd;
use super::key_follower::KeyFollower;
use super::values::{self, unchanged};
use super::wire::{
    Compare, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use crate::keyring::{self, Keyring};

const PAGE_SIZE: i64 = 50;

impl Etcd {
    pub(crate) async fn keys_changed(&self) {
        match &self.codec.key_follower {
            Some(follower) => follower.changed.notified().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) async fn reload_keys(&self) -> anyhow::Result<()> {
        self.key_follower()?.reload().await
    }

    pub(crate) async fn reencrypt(&self, objects_max: usize) -> anyhow::Result<bool> {
        let follower = self.key_follower()?;
        let name = follower.source.value_name();
        let stored = values::read_value(&self.channel, &self.codec, name).await?;
        let revision = stored.kvs.first().map_or(0, |kv| kv.mod_revision);
        let same_keys = unchanged(self.codec.value_key(name), revision);
        follower.reload().await?;

        let mut attempts = 0;
        let mut is_complete = true;
        for collection in self.codec.encrypted_collections() {
            let (key, range_end) = self.codec.collection(collection);
            let mut request = RangeRequest {
                key,
                range_end,
                limit: PAGE_SIZE,
                ..RangeRequest::default()
            };

            loop {
                let page: RangeResponse = self.channel.call("/etcdserverpb.KV/Range", &request).await?;
                for kv in &page.kvs {
                    if follower.keyring.is_current(&kv.value) {
                        continue;
                    }
                    if attempts == objects_max {
                        return Ok(false);
                    }
                    attempts += 1;
                    is_complete &= self.reencrypt_object(&follower.keyring, kv, &same_keys).await?;
                }

                match page.kvs.last() {
                    Some(last) if page.more => request.key = [last.key.as_ref(), &[0]].concat().into(),
                    _ => break,
                }
            }
        }
        Ok(is_complete)
    }

    /// Returns false if the object or the keys have changed.
    async fn reencrypt_object(
        &self,
        keyring: &Keyring,
        kv: &KeyValue,
        same_keys: &Compare,
    ) -> anyhow::Result<bool> {
        let plain = if keyring::is_sealed(&kv.value) {
            keyring
                .unseal(&kv.key, &kv.value)
                .map_err(|_| anyhow!("no key decrypts {} in etcd", String::from_utf8_lossy(&kv.key)))?
        } else {
            kv.value.to_vec()
        };

        let request = TxnRequest {
            compare: vec![unchanged(kv.key.clone(), kv.mod_revision), same_keys.clone()],
            success: vec![RequestOp::put(PutRequest {
                key: kv.key.clone(),
                value: keyring.seal(&kv.key, &plain)?.into(),
                lease: kv.lease,
            })],
            failure: Vec::new(),
        };
        let response: TxnResponse = self.channel.call("/etcdserverpb.KV/Txn", &request).await?;
        Ok(response.succeeded)
    }

    fn key_follower(&self) -> anyhow::Result<&KeyFollower> {
        let follower = self.codec.key_follower.as_ref();
        follower.context("the store was opened with fixed keys")
    }
}
