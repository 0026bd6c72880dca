//! The parts of a process that are handed over, and the state of each.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The maximum drain time after the keeper gets SIGTERM, or if there is no keeper. systemd kills a service
/// after 90 s.
pub(crate) const FINAL_DRAIN_MAX: Duration = Duration::from_secs(30);

/// The work that continues between two processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Dns,
    Ingress,
    /// The proxy's userspace mode.
    Relays,
    /// Heartbeats, and ARP and NDP replies for LoadBalancer addresses.
    Announcer,
    /// Renewals of the node's Lease.
    Lease,
}

/// Identifies a part. [`Part`] is a released, exhaustive enum, so newer parts are added here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartId {
    Basic(Part),
    LanZone,
}

impl PartId {
    pub(crate) const ALL: [Self; 6] = [
        Self::Basic(Part::Dns),
        Self::Basic(Part::Ingress),
        Self::Basic(Part::Relays),
        Self::Basic(Part::Announcer),
        Self::Basic(Part::Lease),
        Self::LanZone,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Basic(Part::Dns) => "dns",
            Self::Basic(Part::Ingress) => "ingress",
            Self::Basic(Part::Relays) => "relays",
            Self::Basic(Part::Announcer) => "announcer",
            Self::Basic(Part::Lease) => "lease",
            Self::LanZone => "lan-zone",
        }
    }

    /// Whether the part passes sockets to its successor.
    pub(crate) fn has_sockets(self) -> bool {
        !matches!(self, Self::Basic(Part::Announcer | Part::Lease))
    }
}

/// Why a part has to stop serving new clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// The next process has its sockets.
    Taken,
    /// No process has taken over within the grace period.
    Expired,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) part: PartId,
    pub(crate) is_offered: AtomicBool,
    pub(crate) abandoned: CancellationToken,
    pub(crate) release: watch::Sender<Option<Release>>,
    pub(crate) threads: TaskTracker,
}

impl State {
    pub(crate) fn new(part: PartId) -> Self {
        Self {
            part,
            is_offered: AtomicBool::new(false),
            abandoned: CancellationToken::new(),
            release: watch::Sender::new(None),
            threads: TaskTracker::new(),
        }
    }

    /// Releases the part. Only the first reason is recorded.
    pub(crate) fn release(&self, reason: Release) {
        self.release.send_modify(|release| {
            if release.is_none() {
                *release = Some(reason);
            }
        });
    }
}
