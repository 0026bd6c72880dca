//! Waits for a shared datastore at start: after a power failure, a server may be up before its etcd.

use std::time::Duration;

use svcnet_runtime::Component;
use svcnet_runtime::backoff::Backoff;
use svcnet_store::{EtcdConfig, OpenError, SharedValues};

const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Waits until etcd responds, reporting the reason for the delay through `start`.
pub async fn wait_for_datastore(config: &EtcdConfig, start: &Component) -> Result<(), OpenError> {
    let etcd = SharedValues::new(config)?;
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let what = if config.is_managed() {
        "waiting for etcd"
    } else {
        "waiting for etcd (--datastore-endpoint)"
    };

    while let Some(reason) = etcd.unavailable().await {
        start.not_ready(format!("{what}: {reason}"));
        tokio::time::sleep(backoff.failed(what, &reason)).await;
    }
    Ok(())
}
