//! Renews the node's Lease between two processes. If the host fails meanwhile, the Lease expires as usual.

use std::path::PathBuf;

use svcnet_handover::Handover;
use svcnet_runtime::informer::LeaseRenewals;
use svcnet_runtime::{HostId, connect, reason};
use tokio::sync::watch;

use crate::heartbeat;
use crate::node_ownership::Owner;
use crate::overlap::Overlap;

/// Renews the Lease in the keeper until the next process takes over or the grace period expires.
pub(crate) fn hand_over(
    handover: &Handover,
    kubeconfig: PathBuf,
    node: String,
    host: HostId,
) -> std::io::Result<()> {
    if !handover.has_grace_period() {
        return Ok(());
    }
    handover.offer(&[]);

    let renew = async move {
        let owner = watch::Sender::new(Owner::ThisHost);
        let (_, no_kubelet) = watch::channel(false);
        match connect::client(&kubeconfig).await {
            Ok(client) => {
                heartbeat::run(
                    client,
                    &node,
                    host,
                    &owner,
                    &no_kubelet,
                    LeaseRenewals::default(),
                    Overlap::WithSuccessor,
                )
                .await
            }
            Err(error) => tracing::warn!(
                reason = reason(&error),
                "cannot renew the node's Lease during the restart"
            ),
        }
    };

    let part = handover.clone();
    let until_released = async move {
        tokio::select! {
            biased;
            _ = part.released() => {}
            () = renew => {}
        }
    };
    handover.spawn("lease", until_released).map(drop)
}
