//! Renews the node's Lease between two processes. If the host fails meanwhile, the Lease expires as usual.

use std::path::PathBuf;

use svcnet_handover::Handover;
use svcnet_runtime::informer::LeaseRenewals;
use svcnet_runtime::{HostId, connect, reason};
use tokio::sync::watch;

use crate::heartbeat;
use crate::node_ownership::Owner;

/// The renewals in a row after which a new process relieves the keeper. They span 4 s, in which the other roles start and the
/// process is at its busiest.
const PROVING_RENEWALS: u8 = 3;

/// Whether another process of this host may be renewing the Lease too.
pub(crate) enum Overlap {
    None,
    WithPredecessor { handover: Handover, renewals: u8 },
    WithSuccessor,
}

impl Overlap {
    pub(crate) fn at_start(handover: Option<&Handover>) -> Self {
        match handover.filter(|handover| handover.has_predecessor()) {
            Some(handover) => Self::WithPredecessor {
                handover: handover.clone(),
                renewals: 0,
            },
            None => Self::None,
        }
    }

    /// If so, a change of the Lease between two renewals is no sign of a second host.
    pub(crate) fn is_possible(&self) -> bool {
        !matches!(self, Self::None)
    }

    pub(crate) fn note_renewal(&mut self, has_succeeded: bool) {
        if let Self::WithPredecessor { renewals, .. } = self {
            *renewals = if has_succeeded { *renewals + 1 } else { 0 };
            if *renewals == PROVING_RENEWALS {
                self.end();
            }
        }
    }

    /// Stops the renewals of the previous process. It does not wait, because that process may hang.
    pub(crate) fn end(&mut self) {
        if let Self::WithPredecessor { handover, .. } = self {
            let handover = handover.clone();
            tokio::task::spawn_blocking(move || drop(handover.take()));
            *self = Self::None;
        }
    }
}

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
        let (owner, no_kubelet) = (watch::Sender::new(Owner::ThisHost), watch::channel(false).1);
        match connect::client(&kubeconfig).await {
            Ok(client) => {
                heartbeat::run(
                    client,
                    &node,
                    host,
                    (&owner, &no_kubelet),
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use svcnet_handover::{Keeper, Part, Release, Timeouts};

    use super::*;

    #[tokio::test]
    async fn the_keeper_renews_until_the_next_process_does_so_steadily() {
        let dir = tempfile::tempdir().unwrap();
        let (grace, drain) = (Duration::from_secs(600), Duration::ZERO);
        let [old, new] =
            [(); 2].map(|()| Keeper::new(dir.path(), Timeouts { grace, drain }).handover(Part::Lease));
        assert!(!Overlap::at_start(Some(&new)).is_possible());
        old.offer(&[]);

        let mut overlap = Overlap::at_start(Some(&new));
        for has_succeeded in [true, true, false, true, true] {
            overlap.note_renewal(has_succeeded);
            assert!(overlap.is_possible() && new.has_predecessor());
        }
        overlap.note_renewal(true);
        assert!(!overlap.is_possible());
        assert_eq!(old.released().await, Release::Taken);
    }
}
