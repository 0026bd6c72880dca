//! Tracks which nodes are up: those that renew their Lease.
//!
//! Only the local clock counts, from the moment when a renewal was observed: clocks of nodes may be wrong, and watches lag
//! behind. While this process is stopped or starved, its clock for the nodes stops too, so that they do not seem down. And
//! while the server cannot store anything, nodes cannot renew their Leases either.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use tokio::time::Instant;

/// How long a node is considered up without a renewal if its Lease has no duration.
const LEASE_DURATION: Duration = Duration::from_secs(6);
/// How long a node may take to create its first Lease. Leases exist only in memory, so every agent recreates its own after
/// a server restart.
const FIRST_LEASE_WITHIN: Duration = Duration::from_secs(20);
/// How long nodes may take to renew their Leases once the server works again. They try every two seconds, and abandon an
/// attempt after four.
const RENEWED_WITHIN: Duration = Duration::from_secs(6);
/// A tick that is late by this much means that this process was not running.
const PAUSE_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseStatus {
    Alive,
    LeaseExpired,
    /// It never had a Lease.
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
    nodes: HashMap<String, Record>,
    last_tick: Option<Instant>,
}

#[derive(Debug)]
struct Record {
    since: Instant,
    last: Option<ObservedRenewal>,
}

#[derive(Debug)]
struct ObservedRenewal {
    renewal: Renewal,
    at: Instant,
    /// Whether the renewal was observed, rather than found in a list.
    is_proof: bool,
}

impl Liveness {
    pub(super) fn node_seen(&mut self, node: &str, now: Instant) {
        self.record(node, now);
    }

    fn record(&mut self, node: &str, now: Instant) -> &mut Record {
        self.nodes.entry(node.to_string()).or_insert(Record {
            since: now,
            last: None,
        })
    }

    pub(super) fn node_deleted(&mut self, node: &str) {
        self.nodes.remove(node);
    }

    /// `is_new`: the Lease has just been written, rather than found in a list.
    pub(super) fn lease_seen(&mut self, node: &str, renewal: Renewal, is_new: bool, now: Instant) {
        match &mut self.record(node, now).last {
            Some(seen) if seen.renewal.time == renewal.time => seen.renewal = renewal,
            last => {
                let is_proof = last.is_some() || is_new;
                *last = Some(ObservedRenewal {
                    renewal,
                    at: now,
                    is_proof,
                });
            }
        }
    }

    /// The last known renewal.
    pub(super) fn renewal(&self, node: &str) -> Option<Renewal> {
        Some(self.nodes.get(node)?.last.as_ref()?.renewal)
    }

    /// A node that is marked as down (`is_suspect`) needs proof: an observed renewal.
    pub(super) fn verdict(&self, node: &str, is_suspect: bool, now: Instant) -> LeaseStatus {
        let Some(record) = self.nodes.get(node) else {
            return LeaseStatus::Undecided;
        };
        let passed = |since: Instant| now.saturating_duration_since(since);
        match &record.last {
            None if passed(record.since) > FIRST_LEASE_WITHIN => LeaseStatus::NeverRenewed,
            None => LeaseStatus::Undecided,
            Some(last) if passed(last.at) > last.renewal.duration.unwrap_or(LEASE_DURATION) => {
                LeaseStatus::LeaseExpired
            }
            Some(last) if is_suspect && !last.is_proof => LeaseStatus::Undecided,
            Some(_) => LeaseStatus::Alive,
        }
    }

    /// Gives all nodes time to renew their Leases after a failure of the server. Nodes that are down stay down
    /// until they do.
    pub(super) fn server_failed(&mut self, now: Instant) {
        for record in self.nodes.values_mut() {
            if let Some(last) = &mut record.last {
                let duration = last.renewal.duration.unwrap_or(LEASE_DURATION);
                let earliest = now + RENEWED_WITHIN;
                last.at = last.at.max(earliest.checked_sub(duration).unwrap_or(now));
                last.is_proof = false;
            }
        }
    }

    /// Postpones all deadlines by the time for which this process was not running.
    pub(super) fn tick(&mut self, now: Instant, period: Duration) {
        let last = self.last_tick.replace(now).unwrap_or(now);
        let pause = now.saturating_duration_since(last);
        if pause <= period + PAUSE_MIN {
            return;
        }
        for record in self.nodes.values_mut() {
            record.since += pause;
            if let Some(last) = &mut record.last {
                last.at += pause;
            }
        }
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
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.node_seen("n1", start);
        assert_eq!(liveness.verdict("n1", false, start), LeaseStatus::Undecided);
        liveness.lease_seen("n1", renewal(1), false, start + SECOND);
        liveness.lease_seen("n1", renewal(3), false, start + 3 * SECOND);
        liveness.lease_seen("n1", renewal(3), false, start + 8 * SECOND);
        assert_eq!(
            liveness.verdict("n1", false, start + 9 * SECOND),
            LeaseStatus::Alive
        );
        assert_eq!(
            liveness.verdict("n1", false, start + 10 * SECOND),
            LeaseStatus::LeaseExpired
        );
        liveness.lease_seen("n1", renewal(11), false, start + 11 * SECOND);
        assert_eq!(
            liveness.verdict("n1", true, start + 11 * SECOND),
            LeaseStatus::Alive
        );
        liveness.node_deleted("n1");
        assert_eq!(
            liveness.verdict("n1", true, start + 60 * SECOND),
            LeaseStatus::Undecided
        );
    }

    #[test]
    fn a_lease_from_a_list_does_not_prove_that_a_suspect_is_alive() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.lease_seen("n1", renewal(1), false, start);
        liveness.node_seen("n1", start);
        assert_eq!(liveness.verdict("n1", true, start), LeaseStatus::Undecided);
        assert_eq!(liveness.verdict("n1", false, start), LeaseStatus::Alive);
        liveness.lease_seen("n1", renewal(2), false, start + SECOND);
        assert_eq!(liveness.verdict("n1", true, start + SECOND), LeaseStatus::Alive);
    }

    #[test]
    fn the_first_lease_may_take_a_while() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.node_seen("n1", start);
        assert_eq!(
            liveness.verdict("n1", false, start + 20 * SECOND),
            LeaseStatus::Undecided
        );
        assert_eq!(
            liveness.verdict("n1", false, start + 21 * SECOND),
            LeaseStatus::NeverRenewed
        );
    }

    #[test]
    fn nodes_do_not_die_while_the_server_cannot_store_their_renewals() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.lease_seen("n1", renewal(1), true, start);
        let failed = start + 30 * SECOND;
        assert_eq!(liveness.verdict("n1", false, failed), LeaseStatus::LeaseExpired);
        liveness.server_failed(failed);
        assert_eq!(
            liveness.verdict("n1", false, failed + 6 * SECOND),
            LeaseStatus::Alive
        );
        // Died before the failure.
        assert_eq!(
            liveness.verdict("n1", true, failed + 6 * SECOND),
            LeaseStatus::Undecided
        );
        assert_eq!(
            liveness.verdict("n1", false, failed + 7 * SECOND),
            LeaseStatus::LeaseExpired
        );
    }

    #[test]
    fn a_pause_of_this_process_does_not_kill_nodes() {
        let (mut liveness, start) = (Liveness::default(), Instant::now());
        liveness.lease_seen("n1", renewal(1), false, start);
        liveness.tick(start, SECOND);
        liveness.tick(start + SECOND, SECOND);
        let late = start + 100 * SECOND;
        liveness.tick(late, SECOND);
        assert_eq!(liveness.verdict("n1", false, late), LeaseStatus::Alive);
        assert_eq!(
            liveness.verdict("n1", false, late + 6 * SECOND),
            LeaseStatus::LeaseExpired
        );
    }
}
