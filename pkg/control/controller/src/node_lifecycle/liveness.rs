//! Tracks which nodes are up, based on their Lease renewals and the status updates of kubelets.
//!
//! Only the local clock is used, from the moment a renewal is observed: node clocks may be wrong, and watches
//! lag. A node's deadline is extended by the time in which its renewals could not have been observed:
//!
//! - while this process is stopped or starved;
//! - while the store accepts no writes, as shown by the renewals of the controllers' own Lease;
//! - while all other nodes are silent at once, because this host is then more likely to be the partitioned
//!   one. This extension lasts longer if the host receives no packets at all.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use tokio::time::Instant;

use super::reception::PartitionDetector;
use crate::pods::Reporter;

/// How long an agent is considered up without a renewal if its Lease has no duration.
const LEASE_DURATION: Duration = Duration::from_secs(6);
/// How long an agent may take to create its first Lease. Leases exist only in memory, so every agent
/// recreates its own after a server restart.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// `--node-monitor-grace-period` of kube-controller-manager.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(50);
/// `--node-startup-grace-period`
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long nodes may take to renew their Leases once the server recovers. They retry every two seconds, with
/// a timeout of four.
const RENEWAL_GRACE_PERIOD: Duration = Duration::from_secs(6);
/// Checks run twice a second. A longer gap than this means that this process was not running.
const PAUSE_MIN: Duration = Duration::from_millis(1500);
/// The controllers renew their Lease every 2 s. A store stall must be detected before it costs a node two
/// renewals.
const STORE_STALL_MIN: Duration = Duration::from_millis(3500);
/// The number of nodes whose simultaneous silence is suspicious. A single other node is more likely to have
/// failed.
const SILENT_NODES_MIN: usize = 2;
/// A node's deadline is no longer extended once its Lease has been expired for this long, counting only time
/// in which this process and the store were working.
const EXTENSION_MAX: Duration = Duration::from_secs(18);
/// Replaces that limit while this host receives no packets. It is finite because all other hosts may have
/// failed, and equals Kubernetes' default toleration of an unreachable node.
const PARTITION_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseStatus {
    Alive,
    LeaseExpired,
    /// The node never had a Lease.
    NeverRenewed,
    Undecided,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) time: Option<Timestamp>,
    duration: Option<Duration>,
}

impl Renewal {
    pub(crate) fn of(lease: &Lease) -> Self {
        let spec = lease.spec.as_ref();
        let seconds = spec.and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
        Self {
            time: spec.and_then(|spec| Some(spec.renew_time.as_ref()?.0)),
            duration: seconds.map(Duration::from_secs),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Liveness {
    nodes: BTreeMap<String, Record>,
    last_check: Option<Instant>,
    partition_detector: PartitionDetector,
    /// How long this host was partitioned during the current silence of all nodes.
    partitioned_for: Duration,
    /// When the store last accepted a write of this process. `None` without leader election.
    pub(super) last_store_write: Option<Instant>,
}

#[derive(Debug)]
struct Record {
    reporter: Reporter,
    /// The last heartbeat, or when the node was first seen.
    since: Instant,
    last: Option<ObservedRenewal>,
    /// The time since the last renewal in which this process and the store worked.
    silence: Duration,
    extended_deadline: Option<Instant>,
}

impl Record {
    /// How long the node may take for its next renewal.
    fn duration(&self) -> Duration {
        let lease_duration = self.last.as_ref().and_then(|last| last.renewal.duration);
        match (self.reporter, lease_duration) {
            (Reporter::Agent, _) if self.last.is_none() => FIRST_LEASE_TIMEOUT,
            (Reporter::Agent, duration) => duration.unwrap_or(LEASE_DURATION),
            // Five of a kubelet's renewal intervals, which is `KUBELET_TIMEOUT` for its default Lease.
            (_, Some(duration)) => duration * 5 / 4,
            (Reporter::Kubelet, None) => KUBELET_TIMEOUT,
            (Reporter::Nobody, None) => STARTUP_TIMEOUT,
        }
    }

    fn record_heartbeat(&mut self, now: Instant) {
        self.since = now;
        self.silence = Duration::ZERO;
    }

    fn extend_deadline(&mut self, now: Instant) {
        // A kubelet renews its Lease of 40 s every 10 s.
        let lease_grace = if self.last.is_some() || self.reporter != Reporter::Agent {
            self.duration() / 2
        } else {
            Duration::ZERO
        };
        self.extended_deadline = Some(now + RENEWAL_GRACE_PERIOD.max(lease_grace));
    }
}

#[derive(Debug)]
struct ObservedRenewal {
    renewal: Renewal,
    /// Whether the renewal was observed, rather than found in a list.
    is_observed: bool,
}

impl Liveness {
    pub(super) fn new(partition_detector: PartitionDetector) -> Self {
        Self {
            partition_detector,
            ..Self::default()
        }
    }

    pub(super) fn observe_node(&mut self, node: &str, reporter: Reporter, now: Instant) {
        self.record(node, now).reporter = reporter;
    }

    /// Records a kubelet's status update, which counts like a renewal.
    pub(super) fn observe_status(&mut self, node: &str, now: Instant) {
        self.record(node, now).record_heartbeat(now);
    }

    fn record(&mut self, node: &str, now: Instant) -> &mut Record {
        self.nodes.entry(node.to_string()).or_insert(Record {
            reporter: Reporter::Agent,
            since: now,
            last: None,
            silence: Duration::ZERO,
            extended_deadline: None,
        })
    }

    pub(super) fn remove_node(&mut self, node: &str) {
        self.nodes.remove(node);
    }

    /// Records a Lease. `is_new` is true if it has just been written, rather than found in a list.
    pub(super) fn observe_lease(&mut self, node: &str, renewal: Renewal, is_new: bool, now: Instant) {
        let record = self.record(node, now);
        match &mut record.last {
            Some(seen) if seen.renewal.time == renewal.time => seen.renewal = renewal,
            last => {
                let is_observed = last.is_some() || is_new;
                *last = Some(ObservedRenewal { renewal, is_observed });
                record.record_heartbeat(now);
            }
        }
    }

    /// The last known renewal.
    pub(super) fn renewal(&self, node: &str) -> Option<Renewal> {
        Some(self.nodes.get(node)?.last.as_ref()?.renewal)
    }

    /// Decides whether a node is up. A node that is marked as down (`is_marked_down`) needs an observed
    /// renewal.
    pub(super) fn lease_status(&self, node: &str, is_marked_down: bool, now: Instant) -> LeaseStatus {
        let Some(record) = self.nodes.get(node) else {
            return LeaseStatus::Undecided;
        };
        let is_overdue = now.saturating_duration_since(record.since) > record.duration();
        let has_expired = is_overdue && record.extended_deadline.is_none_or(|until| now > until);

        match &record.last {
            None if has_expired => LeaseStatus::NeverRenewed,
            None => LeaseStatus::Undecided,
            Some(_) if has_expired => LeaseStatus::LeaseExpired,
            Some(last) if is_marked_down && (is_overdue || !last.is_observed) => LeaseStatus::Undecided,
            Some(_) => LeaseStatus::Alive,
        }
    }

    /// Gives all nodes time to renew their Leases after a failure of the server. Nodes that are down stay
    /// down until they do.
    pub(super) fn server_failed(&mut self, now: Instant) {
        for record in self.nodes.values_mut() {
            record.extend_deadline(now);
        }
    }

    /// Extends the nodes' deadlines if their renewals may have been missed. Must precede each decision that
    /// marks a node as down. `is_peer` selects the nodes whose renewals prove that this host is connected.
    pub(super) fn check(&mut self, now: Instant, is_peer: impl Fn(&str) -> bool) {
        let elapsed = self
            .last_check
            .map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        self.last_check = Some(now);

        let is_store_stalled = self
            .last_store_write
            .is_some_and(|at| now.saturating_duration_since(at) > STORE_STALL_MIN);
        let may_miss_renewals = elapsed > PAUSE_MIN || is_store_stalled;
        if !may_miss_renewals {
            for record in self.nodes.values_mut() {
                record.silence += elapsed;
            }
        }

        let are_all_silent = self.are_all_silent(is_peer);
        if !are_all_silent {
            self.partitioned_for = Duration::ZERO;
        } else if !may_miss_renewals && self.partition_detector.is_partitioned(now) {
            self.partitioned_for += elapsed;
        }

        if may_miss_renewals || are_all_silent {
            let limit = (EXTENSION_MAX + self.partitioned_for).min(PARTITION_MAX);
            for record in self.nodes.values_mut() {
                if record.silence < record.duration() + limit {
                    record.extend_deadline(now);
                }
            }
        }
    }

    fn are_all_silent(&self, is_peer: impl Fn(&str) -> bool) -> bool {
        let mut silent = 0;
        for (node, record) in &self.nodes {
            if record.last.is_none() || !is_peer(node) {
                continue;
            }
            if record.silence <= record.duration() / 2 {
                return false;
            }
            silent += 1;
        }
        silent >= SILENT_NODES_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn renewal(second: i64) -> Renewal {
        Renewal {
            time: Some(Timestamp::from_second(second).unwrap()),
            duration: Some(6 * SECOND),
        }
    }

    #[test]
    fn a_node_without_renewals_is_dead() {
        let mut liveness = Liveness::default();
        let start = Instant::now();
        liveness.observe_node("n1", Reporter::Agent, start);
        assert_eq!(liveness.lease_status("n1", false, start), LeaseStatus::Undecided);

        liveness.observe_lease("n1", renewal(1), false, start + SECOND);
        liveness.observe_lease("n1", renewal(3), false, start + 3 * SECOND);
        liveness.observe_lease("n1", renewal(3), false, start + 8 * SECOND);
        assert_eq!(
            liveness.lease_status("n1", false, start + 9 * SECOND),
            LeaseStatus::Alive
        );
        assert_eq!(
            liveness.lease_status("n1", false, start + 10 * SECOND),
            LeaseStatus::LeaseExpired
        );

        liveness.observe_lease("n1", renewal(11), false, start + 11 * SECOND);
        assert_eq!(
            liveness.lease_status("n1", true, start + 11 * SECOND),
            LeaseStatus::Alive
        );

        liveness.remove_node("n1");
        assert_eq!(
            liveness.lease_status("n1", true, start + 60 * SECOND),
            LeaseStatus::Undecided
        );
    }

    #[test]
    fn a_lease_from_a_list_does_not_prove_that_a_suspect_is_alive() {
        let mut liveness = Liveness::default();
        let start = Instant::now();
        liveness.observe_lease("n1", renewal(1), false, start);
        liveness.observe_node("n1", Reporter::Agent, start);

        assert_eq!(liveness.lease_status("n1", true, start), LeaseStatus::Undecided);
        assert_eq!(liveness.lease_status("n1", false, start), LeaseStatus::Alive);

        liveness.observe_lease("n1", renewal(2), false, start + SECOND);
        assert_eq!(
            liveness.lease_status("n1", true, start + SECOND),
            LeaseStatus::Alive
        );
    }

    #[test]
    fn the_first_lease_may_take_a_while() {
        let mut liveness = Liveness::default();
        let start = Instant::now();
        liveness.observe_node("n1", Reporter::Agent, start);

        assert_eq!(
            liveness.lease_status("n1", false, start + 20 * SECOND),
            LeaseStatus::Undecided
        );
        assert_eq!(
            liveness.lease_status("n1", false, start + 21 * SECOND),
            LeaseStatus::NeverRenewed
        );
    }

    #[test]
    fn nodes_do_not_die_while_the_server_cannot_store_their_renewals() {
        let mut liveness = Liveness::default();
        let start = Instant::now();
        liveness.observe_lease("n1", renewal(1), true, start);
        let failed = start + 30 * SECOND;
        assert_eq!(
            liveness.lease_status("n1", false, failed),
            LeaseStatus::LeaseExpired
        );

        liveness.server_failed(failed);
        assert_eq!(
            liveness.lease_status("n1", false, failed + 6 * SECOND),
            LeaseStatus::Alive
        );

        // A node that was down before the failure stays down.
        assert_eq!(
            liveness.lease_status("n1", true, failed + 6 * SECOND),
            LeaseStatus::Undecided
        );
        assert_eq!(
            liveness.lease_status("n1", false, failed + 7 * SECOND),
            LeaseStatus::LeaseExpired
        );
    }

    #[test]
    fn a_pause_of_this_process_does_not_kill_nodes() {
        let mut liveness = Liveness::default();
        let start = Instant::now();
        liveness.observe_lease("n1", renewal(1), false, start);
        liveness.check(start, |_| true);
        liveness.check(start + SECOND, |_| true);

        let late = start + 100 * SECOND;
        liveness.check(late, |_| true);
        assert_eq!(liveness.lease_status("n1", false, late), LeaseStatus::Alive);
        assert_eq!(
            liveness.lease_status("n1", false, late + 7 * SECOND),
            LeaseStatus::LeaseExpired
        );
    }
}
