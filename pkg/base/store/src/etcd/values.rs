//! Values that all servers of an etcd share and that are not objects, such as the cluster's keys. They are
//! read and written before the store is open.

use anyhow::anyhow;
use bytes::Bytes;

use super::channel::{CallError, Channel};
use super::codec::Codec;
use super::config::EtcdConfig;
use super::wire::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use crate::error::OpenError;

/// MOD of `Compare.CompareTarget`.
pub(super) const TARGET_MOD: i32 = 2;

#[derive(Debug)]
pub struct SharedValues {
    channel: Channel,
    codec: Codec,
}

impl SharedValues {
    /// Creates a client. It does not connect yet.
    pub fn new(config: &EtcdConfig) -> Result<Self, OpenError> {
        Ok(Self {
            channel: Channel::new(config)?,
            codec: Codec::new(&config.prefix, &[], None),
        })
    }

    /// The value of a name, if it exists.
    pub async fn get(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        let response = read_value(&self.channel, &self.codec, name)
            .await
            .map_err(datastore_error)?;
        Ok(response.kvs.into_iter().next().map(|kv| kv.value))
    }

    /// Why etcd cannot serve requests at present. `None` if it responds, even with a refusal.
    pub async fn unavailable(&self) -> Option<String> {
        match read_value(&self.channel, &self.codec, "compact").await {
            Ok(_) | Err(CallError::Refused { .. }) => None,
            Err(error) => Some(error.to_string()),
        }
    }

    /// Sets a value unconditionally.
    pub async fn set(&self, name: &str, value: Bytes) -> anyhow::Result<()> {
        let put = PutRequest {
            key: self.codec.value_key(name),
            value,
            lease: 0,
        };
        let _: PutResponse = self
            .channel
            .call("/etcdserverpb.KV/Put", &put)
            .await
            .map_err(datastore_error)?;
        Ok(())
    }

    /// Sets a value if the current one is `before`. Returns whether it was.
    pub async fn put(&self, name: &str, value: Bytes, before: Option<&Bytes>) -> anyhow::Result<bool> {
        self.put_all(name, before, vec![(name.to_string(), value)]).await
    }

    /// Sets several values atomically if the current one of `name` is `before`. Returns whether it was.
    pub async fn put_all(
        &self,
        name: &str,
        before: Option<&Bytes>,
        values: Vec<(String, Bytes)>,
    ) -> anyhow::Result<bool> {
        let response = read_value(&self.channel, &self.codec, name)
            .await
            .map_err(datastore_error)?;
        let stored = response.kvs.first();
        if stored.map(|kv| &kv.value) != before {
            return Ok(false);
        }

        let mod_revision = stored.map_or(0, |kv| kv.mod_revision);
        let mut request = TxnRequest::default();
        request
            .compare
            .push(unchanged(self.codec.value_key(name), mod_revision));
        for (name, value) in values {
            let key = self.codec.value_key(&name);
            request
                .success
                .push(RequestOp::put(PutRequest { key, value, lease: 0 }));
        }

        let response: TxnResponse = self
            .channel
            .call("/etcdserverpb.KV/Txn", &request)
            .await
            .map_err(datastore_error)?;
        Ok(response.succeeded)
    }
}

/// Requires that a key has this revision (0 for none).
pub(super) fn unchanged(key: Bytes, mod_revision: i64) -> Compare {
    Compare {
        target: TARGET_MOD,
        key,
        mod_revision: Some(mod_revision),
        ..Compare::default()
    }
}

fn datastore_error(error: CallError) -> anyhow::Error {
    anyhow!("cannot use etcd (--datastore-endpoint): {error}")
}

pub(super) async fn read_value(
    channel: &Channel,
    codec: &Codec,
    name: &str,
) -> Result<RangeResponse, CallError> {
    let request = RangeRequest {
        key: codec.value_key(name),
        ..RangeRequest::default()
    };
    channel.call("/etcdserverpb.KV/Range", &request).await
}

/// Puts a value if the current one has this revision (0 for none). Returns whether it had.
pub(super) async fn compare_and_swap(
    channel: &Channel,
    codec: &Codec,
    name: &str,
    value: Bytes,
    mod_revision: i64,
) -> Result<bool, CallError> {
    let key = codec.value_key(name);
    let request = TxnRequest {
        compare: vec![unchanged(key.clone(), mod_revision)],
        success: vec![RequestOp::put(PutRequest { key, value, lease: 0 })],
        failure: Vec::new(),
    };

    let response: TxnResponse = channel.call("/etcdserverpb.KV/Txn", &request).await?;
    Ok(response.succeeded)
}
