//! Handover between two processes: the ingress serves its last routes until the next process takes the
//! listeners, and then drains.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use svcnet_handover::{Handover, Part, Release};
use svcnet_runtime::connect;
use tokio::time::{sleep, timeout};

use crate::dataplane::Server;
use crate::role::ports::Ports;
use crate::status::registration::Withdrawal;

/// The time that load balancers and other nodes need to notice that the Pod is not ready.
pub(crate) const WITHDRAW_DELAY: Duration = Duration::from_secs(1);
pub(crate) const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// How the ingress survives a restart of its process.
pub struct Restart {
    pub(crate) handover: Handover,
    kubeconfig: PathBuf,
}

impl Restart {
    /// The kubeconfig is needed because the draining process creates its own API client.
    pub fn new(handover: Handover, kubeconfig: PathBuf) -> Self {
        Self { handover, kubeconfig }
    }

    pub(crate) fn none() -> Self {
        Self::new(Handover::none(Part::Ingress), PathBuf::new())
    }

    /// Offers the listeners, and serves on them until they are released.
    pub(crate) fn hand_over(
        self,
        server: Server,
        ports: Ports,
        withdrawal: Option<Withdrawal>,
    ) -> std::io::Result<()> {
        let sockets = ports.sockets();
        let descriptors: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        self.handover.offer(&descriptors);

        let handover = self.handover.clone();
        let serving = async move {
            if self.handover.released().await == Release::Taken {
                server.hand_over();
            } else {
                if let Some(withdrawal) = withdrawal {
                    self.withdraw(&withdrawal).await;
                }
                server.shutdown();
            }
            drop(ports);
        };
        handover.spawn("ingress", serving)?;
        Ok(())
    }

    async fn withdraw(&self, withdrawal: &Withdrawal) {
        let written = async {
            let client = connect::client(&self.kubeconfig).await?;
            withdrawal.write(client).await?;
            anyhow::Ok(())
        };

        match timeout(WITHDRAW_TIMEOUT, written).await {
            Ok(Ok(())) => sleep(WITHDRAW_DELAY).await,
            Ok(Err(error)) => {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot report that the ingress is stopping"
                );
            }
            Err(error) => tracing::debug!(%error, "cannot report that the ingress is stopping"),
        }
    }
}
