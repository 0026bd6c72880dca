//! Tasks that the servers of an etcd share: compaction, and records of running servers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::channel::{CallError, Channel};
use super::codec::Codec;
use super::values;
use super::wire::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, RequestOp, TxnRequest,
    TxnResponse,
};
use crate::memory::Shared;

/// Interval of compactions, and so the minimum time for which a revision is kept (kube-apiserver's
/// `--etcd-compaction-interval`).
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How long a record outlives its server, in seconds. Pods are routed to a failed server for that long, so it
/// equals a node's Lease.
pub(super) const LEASE_TTL_SECS: i64 = 6;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Leaves time to register at another member before the record expires.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
const REGISTER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Compacts etcd as kube-apiservers do: the first server to swap a key does it for all.
pub(crate) struct Compactor {
    channel: Arc<Channel>,
    codec: Arc<Codec>,
    shared: Arc<Shared>,
    /// The revision at the last check. Everything older may be compacted.
    last_revision: u64,
    /// The newest revision after the last compaction. While the store stays there, there is nothing to
    /// compact.
    idle_at: u64,
}

impl Compactor {
    pub(crate) fn new(channel: Arc<Channel>, codec: Arc<Codec>, shared: Arc<Shared>) -> Self {
        let last_revision = shared.read().revision;
        Self {
            channel,
            codec,
            shared,
            last_revision,
            idle_at: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            sleep(COMPACTION_INTERVAL).await;
            // etcd is down, which is logged elsewhere.
            if let Err(error) = self.compact().await {
                tracing::debug!(reason = %error, "cannot compact etcd");
            }
        }
    }

    /// Compacts everything that was superseded before the last call.
    pub(crate) async fn compact(&mut self) -> Result<(), CallError> {
        let current = self.shared.read().revision;
        let until = std::mem::replace(&mut self.last_revision, current);
        if current == self.idle_at {
            return Ok(());
        }

        let response = values::read_value(&self.channel, &self.codec, "compact").await?;
        let stored = response.kvs.first();
        let compacted_to: i64 = stored
            .and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse().ok())
            .unwrap_or_default();
        let mod_revision = stored.map_or(0, |kv| kv.mod_revision);

        // etcd's own revisions, which clients never see.
        let until = self.codec.revisions.to_etcd(until);

        // Another server has already compacted.
        if compacted_to >= until {
            return Ok(());
        }

        let value = until.to_string().into();
        if !values::compare_and_swap(&self.channel, &self.codec, "compact", value, mod_revision).await? {
            return Ok(());
        }

        let request = CompactionRequest {
            revision: until,
            physical: false,
        };
        let _: CompactionResponse = self.channel.call("/etcdserverpb.KV/Compact", &request).await?;
        // The swap creates a revision too, which is the only one if nothing else was written.
        self.idle_at = current + 1;
        tracing::debug!(revision = until, "compacted etcd");
        Ok(())
    }
}

/// An object that exists while its server runs.
pub(crate) struct ServerRecord {
    pub(crate) channel: Arc<Channel>,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) stop: CancellationToken,
}

impl ServerRecord {
    pub(crate) async fn run(self) {
        loop {
            // The task stops when the store is closed, which deletes the object.
            if let Err(error) = self.keep_alive().await {
                tracing::debug!(reason = %error, "cannot register this server in etcd");
            }
            let wait = sleep(REGISTER_RETRY_DELAY);
            if self.stop.run_until_cancelled(wait).await.is_none() {
                return;
            }
        }
    }

    /// Returns when the lease is lost.
    async fn keep_alive(&self) -> Result<(), CallError> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL_SECS };
        let lease: LeaseGrantResponse = self
            .channel
            .call("/etcdserverpb.Lease/LeaseGrant", &request)
            .await?;
        if !lease.error.is_empty() {
            return Err(CallError::Broken(lease.error));
        }

        let put = PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            lease: lease.id,
        };
        let request = TxnRequest::unconditional(vec![RequestOp::put(put)]);
        let _: TxnResponse = self.channel.call("/etcdserverpb.KV/Txn", &request).await?;

        let keep_alive = LeaseKeepAliveRequest { id: lease.id };
        let (requests, mut responses) = self
            .channel
            .stream("/etcdserverpb.Lease/LeaseKeepAlive", &keep_alive)
            .await?;

        loop {
            match timeout(KEEP_ALIVE_TIMEOUT, responses.next::<LeaseKeepAliveResponse>()).await {
                Ok(Ok(Some(response))) if response.ttl > 0 => {}
                Ok(Ok(_)) => return Ok(()),
                // Try another member while the lease is still valid.
                Ok(Err(_)) | Err(_) => {
                    self.channel.disconnect(responses.connection()).await;
                    return Ok(());
                }
            }

            tokio::select! {
                () = sleep(KEEP_ALIVE_INTERVAL) => {}
                () = self.stop.cancelled() => {
                    let request = LeaseRevokeRequest { id: lease.id };
                    let _: LeaseRevokeResponse = self
                        .channel
                        .call("/etcdserverpb.Lease/LeaseRevoke", &request)
                        .await?;
                    return Ok(());
                }
            }

            if requests.send(svcnet_grpc::frame(&keep_alive)).await.is_err() {
                return Ok(());
            }
        }
    }
}
