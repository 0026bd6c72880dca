//! The lock that serializes changes to the members of a managed etcd: a key on a lease, which expires with
//! its holder. It cannot be taken while an alarm is raised, because etcd then grants no leases.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::channel::{CallError, Channel};
use super::codec::Codec;
use super::config::EtcdConfig;
use super::values::{TARGET_MOD, read_value};
use super::wire::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, RequestOp, TxnRequest, TxnResponse,
};

const NAME: &str = "maintenance";
const TTL_SECS: i64 = 10;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Dropping the lock lets it expire.
#[derive(Debug)]
pub struct MaintenanceLock {
    channel: Arc<Channel>,
    codec: Codec,
    lease: i64,
    _renewal: AbortOnDropHandle<()>,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another server holds the lock, for this purpose.
    #[error("{0}")]
    Busy(String),
    #[error("cannot take etcd's maintenance lock: {0}")]
    Failed(String),
}

impl LockError {
    fn failed(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}

impl MaintenanceLock {
    /// Takes the lock, unless it is held. `purpose` tells other servers why they wait, as in `s2 is joining`.
    pub async fn try_acquire(config: &EtcdConfig, purpose: &str) -> Result<Self, LockError> {
        let channel = Arc::new(Channel::new(config).map_err(LockError::failed)?);
        let codec = Codec::new(&config.prefix, &[], None);
        let current = read_value(&channel, &codec, NAME)
            .await
            .map_err(LockError::failed)?;
        if let Some(held) = current.kvs.first() {
            return Err(LockError::Busy(String::from_utf8_lossy(&held.value).into_owned()));
        }

        let request = LeaseGrantRequest { ttl: TTL_SECS };
        let lease: LeaseGrantResponse = channel
            .call("/etcdserverpb.Lease/LeaseGrant", &request)
            .await
            .map_err(LockError::failed)?;
        if !lease.error.is_empty() {
            return Err(LockError::Failed(lease.error));
        }

        let key = codec.value_key(NAME);
        let is_absent = Compare {
            target: TARGET_MOD,
            key: key.clone(),
            mod_revision: Some(0),
            ..Compare::default()
        };
        let put = PutRequest {
            key,
            value: purpose.to_string().into(),
            lease: lease.id,
        };

        let request = TxnRequest {
            compare: vec![is_absent],
            success: vec![RequestOp::put(put)],
            failure: Vec::new(),
        };

        let response: TxnResponse = channel
            .call("/etcdserverpb.KV/Txn", &request)
            .await
            .map_err(LockError::failed)?;
        if !response.succeeded {
            return Err(LockError::Busy(
                "another server is changing the members".to_string(),
            ));
        }

        let renewal = tokio::spawn(renew(channel.clone(), lease.id));
        Ok(Self {
            channel,
            codec,
            lease: lease.id,
            _renewal: AbortOnDropHandle::new(renewal),
        })
    }

    /// Whether the lock has not expired, as it does if its holder is partitioned or stalls.
    pub async fn is_held(&self) -> anyhow::Result<bool> {
        let response = read_value(&self.channel, &self.codec, NAME).await?;
        Ok(response.kvs.first().is_some_and(|kv| kv.lease == self.lease))
    }

    /// Releases the lock. If that fails, the lock expires.
    pub async fn release(self) {
        let request = LeaseRevokeRequest { id: self.lease };
        let revoke = self
            .channel
            .call::<LeaseRevokeResponse>("/etcdserverpb.Lease/LeaseRevoke", &request);
        _ = timeout(RELEASE_TIMEOUT, revoke).await;
    }
}

async fn renew(channel: Arc<Channel>, id: i64) {
    let request = LeaseKeepAliveRequest { id };
    loop {
        sleep(RENEWAL_INTERVAL).await;
        // After a failure, the next renewal uses another member.
        let _: Result<LeaseKeepAliveResponse, CallError> = channel
            .call_once("/etcdserverpb.Lease/LeaseKeepAlive", &request, RENEWAL_INTERVAL)
            .await;
    }
}
