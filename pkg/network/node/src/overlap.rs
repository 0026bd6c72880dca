//! Tracks the overlap during a restart, in which both the keeper (the process that serves in between, see
//! `svcnet_handover`) and the new process renew the Lease.

use svcnet_handover::Handover;

/// Consecutive renewals after which a new process releases the keeper. They span 4 s, during which the other
/// roles start and the process is busiest.
const RENEWALS_BEFORE_RELEASE: u8 = 3;

/// Whether another process of this host may be renewing the Lease too.
pub(crate) enum Overlap {
    None,
    WithPredecessor { handover: Handover, renewals: u8 },
    WithSuccessor,
}

impl Overlap {
    pub(crate) fn at_start(handover: Option<&Handover>) -> Self {
        match handover {
            Some(handover) if handover.has_predecessor() => Self::WithPredecessor {
                handover: handover.clone(),
                renewals: 0,
            },
            _ => Self::None,
        }
    }

    /// Whether an overlap is possible. If so, a change to the Lease between two renewals does not indicate a
    /// second host.
    pub(crate) fn is_possible(&self) -> bool {
        !matches!(self, Self::None)
    }

    pub(crate) fn record_renewal(&mut self, has_succeeded: bool) {
        if let Self::WithPredecessor { renewals, .. } = self {
            *renewals = if has_succeeded { *renewals + 1 } else { 0 };
            if *renewals == RENEWALS_BEFORE_RELEASE {
                self.end();
            }
        }
    }

    /// Stops the renewals of the previous process. It does not wait, because that process may hang.
    pub(crate) fn end(&mut self) {
        if let Self::WithPredecessor { handover, .. } = self {
            let handover = handover.clone();
            svcnet_runtime::task::spawn_blocking(move || drop(handover.take()));
            *self = Self::None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use svcnet_handover::{Keeper, Part, Release, Timeouts};

    use super::*;

    #[tokio::test]
    async fn the_keeper_renews_until_the_next_process_does_so_steadily() {
        let dir = tempfile::tempdir().unwrap();
        let grace = Duration::from_secs(600);
        let drain = Duration::ZERO;
        let old = Keeper::new(dir.path(), Timeouts { grace, drain }).handover(Part::Lease);
        let new = Keeper::new(dir.path(), Timeouts { grace, drain }).handover(Part::Lease);
        assert!(!Overlap::at_start(Some(&new)).is_possible());
        old.offer(&[]);

        let mut overlap = Overlap::at_start(Some(&new));
        for has_succeeded in [true, true, false, true, true] {
            overlap.record_renewal(has_succeeded);
            assert!(overlap.is_possible());
            assert!(new.has_predecessor());
        }

        overlap.record_renewal(true);
        assert!(!overlap.is_possible());
        assert_eq!(old.released().await, Release::Taken);
    }
}
