//! Relay handover across a restart: relays serve their last frontends until the next process takes the
//! sockets, and then drain.

use std::sync::Arc;
use std::time::Duration;

use svcnet_handover::{Handover, Part};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Relays;
use super::apply::OpenSockets;

/// How long responses still reach UDP clients through the previous process.
pub(super) const UDP_DRAIN: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How relays survive a restart of their process.
#[derive(Clone)]
pub(crate) struct Restart {
    pub(crate) handover: Handover,
    /// Distinguishes a stop of the process from a switch to another mode.
    pub(crate) shutdown: CancellationToken,
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            handover: Handover::none(Part::Relays),
            shutdown: CancellationToken::new(),
        }
    }
}

impl Restart {
    pub(super) fn should_hand_over(&self) -> bool {
        self.shutdown.is_cancelled() && self.handover.has_grace_period()
    }
}

/// Offers the sockets, and keeps the relays running until these are released and their connections have
/// drained.
pub(super) fn hand_over(relays: Arc<Relays>, mut sockets: OpenSockets) {
    let handover = relays.restart.handover.clone();
    handover.offer(&sockets.descriptors());

    let runtime = relays.shared.threads.first().clone();
    runtime.spawn(async move {
        handover.released().await;
        sockets.hand_over();

        let shared = &relays.shared;
        let drained = async {
            while shared.is_relaying() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = drained => {}
            () = handover.drain_timeout() => {
                tracing::info!("closing relayed connections that are still in use");
            }
        }
    });
}
