//! Tracks the addresses that this node owns, each with a [`Priority`].
//!
//! Ownership survives interruptions in which the node does not reply, such as a restart or a brief loss of
//! carrier. It is lost when another node wins the election.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::holdings::{Holdings, Priority, Rank};

/// How long after a takeover the silent holder may reclaim its address. Meanwhile the new holder drops
/// segments of unknown connections, instead of resetting them. If the old holder is dead, this delays the
/// resets: with the default timeout, until the retransmission that a Linux client sends after 3 s.
pub(crate) const INTERIM_PERIOD: Duration = Duration::from_secs(2);
/// How long clients may still send to a node that has yielded an address: until the holder's last
/// announcement reaches them.
const STALE_NEIGHBOURS: Duration = Duration::from_secs(6);
/// A majority or a client raises the priority only after this delay. An isolated node sees both just after
/// the partition heals, before it has learnt of the real holder.
const EVIDENCE_DELAY: Duration = Duration::from_secs(1);

/// The ranks that a restarted announcer resumes.
pub(crate) type Ranks = BTreeMap<IpAddr, Rank>;

#[derive(Debug, Default)]
pub(crate) struct OwnershipTable {
    entries: BTreeMap<IpAddr, Ownership>,
    /// Addresses of a silent holder, from the election until the interim period has passed and the ownership
    /// is confirmed.
    takeovers: BTreeSet<IpAddr>,
    /// Addresses that this node has yielded to another holder, and until when their traffic may still arrive
    /// here.
    yielded: BTreeMap<IpAddr, Instant>,
    /// The highest term that this node has seen.
    term: u32,
    /// The time since which this node has received heartbeats from a majority of the nodes.
    majority_since: Option<Instant>,
}

#[derive(Debug)]
struct Ownership {
    rank: Rank,
    since: Instant,
    /// Whether the node replies for the address.
    is_active: bool,
    /// When a client first contacted the address here.
    used_at: Option<Instant>,
}

/// The state of this node's ownership of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnershipState {
    Active,
    /// The node does not reply, but may resume without a move.
    Interrupted,
    /// Another node has taken over.
    Yielded,
    Lost,
}

impl OwnershipTable {
    pub(crate) fn resume(&mut self, now: Instant, ranks: Ranks) {
        for (address, rank) in ranks {
            self.observe_term(rank.term);
            self.entries.insert(address, Ownership::new(now, rank));
        }
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.entries.contains_key(&address)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The addresses that this node holds without answering for them.
    pub(crate) fn interrupted(&self) -> impl Iterator<Item = IpAddr> {
        self.entries
            .iter()
            .filter(|(_, entry)| !entry.is_active)
            .map(|(address, _)| *address)
    }

    pub(crate) fn observe_term(&mut self, term: u32) {
        self.term = self.term.max(term);
    }

    pub(crate) fn set_majority(&mut self, now: Instant, has_majority: bool) {
        if has_majority {
            self.majority_since.get_or_insert(now);
        } else {
            self.majority_since = None;
        }
    }

    /// Whether this node has had a majority for so long that it has not just returned from a partition.
    pub(crate) fn has_stable_majority(&self, now: Instant) -> bool {
        self.majority_since
            .is_some_and(|since| now >= since + EVIDENCE_DELAY)
    }

    /// Records that this node has won the address because its holder fell silent.
    pub(crate) fn take_over(&mut self, address: IpAddr) {
        if !self.contains(address) {
            self.takeovers.insert(address);
        }
    }

    /// The addresses whose previous holder may still return, with the state of its connections.
    pub(crate) fn takeovers(&self) -> &BTreeSet<IpAddr> {
        &self.takeovers
    }

    /// The addresses for which segments of another node's connections may arrive here.
    pub(crate) fn contested(&self) -> impl Iterator<Item = IpAddr> {
        self.takeovers.iter().chain(self.yielded.keys()).copied()
    }

    /// Records that a client has contacted the address. Returns whether it is the first one.
    pub(crate) fn record_use(&mut self, now: Instant, address: IpAddr) -> bool {
        match self.entries.get_mut(&address) {
            Some(entry) if entry.is_unused() => {
                entry.used_at = Some(now);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn is_used(&self, address: IpAddr) -> bool {
        self.entries
            .get(&address)
            .is_some_and(|entry| entry.rank.priority == Priority::Used)
    }

    pub(crate) fn has_unused(&self) -> bool {
        self.entries.values().any(Ownership::is_unused)
    }

    /// Adds, removes and promotes entries. `elected` are the addresses whose election this node has won.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        elected: &BTreeSet<IpAddr>,
        state_of: impl Fn(IpAddr) -> OwnershipState,
    ) {
        let term = self.term.saturating_add(1);
        for &address in elected {
            if !self.contains(address) && state_of(address) == OwnershipState::Active {
                let priority = if self.takeovers.contains(&address) {
                    Priority::Interim
                } else {
                    Priority::Unconfirmed
                };
                self.entries
                    .insert(address, Ownership::new(now, Rank { priority, term }));
                self.term = term;
            }
        }

        let majority_since = self.majority_since;
        self.yielded.retain(|_, until| now < *until);
        self.entries.retain(|address, entry| {
            let state = state_of(*address);
            entry.is_active = state == OwnershipState::Active;
            while let Some((at, priority)) = entry.promotion(majority_since)
                && at <= now
            {
                entry.rank.priority = priority;
            }

            if state == OwnershipState::Yielded {
                self.yielded.insert(*address, now + STALE_NEIGHBOURS);
            }
            matches!(state, OwnershipState::Active | OwnershipState::Interrupted)
        });

        // Without a majority or a client, this node may be the isolated one. When the partition heals, some
        // segments of the real holder's connections reach it before it yields.
        self.takeovers.retain(|address| {
            elected.contains(address) && self.entries.get(address).is_none_or(Ownership::is_provisional)
        });
    }

    /// When [`update`](Self::update) has its next effect.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.entries
            .values()
            .filter_map(|entry| entry.promotion(self.majority_since))
            .map(|(at, _)| at)
            .chain(self.yielded.values().copied())
            .min()
    }

    /// The holdings to report to peers.
    pub(crate) fn holdings(&self) -> Holdings {
        let mut ranks = Ranks::new();
        for (address, entry) in &self.entries {
            let mut rank = entry.rank;
            if !entry.is_active {
                rank.priority = Priority::Resuming;
            }
            ranks.insert(*address, rank);
        }

        Holdings::new(ranks)
    }

    pub(crate) fn ranks(&self) -> Ranks {
        self.entries
            .iter()
            .map(|(address, entry)| (*address, entry.rank))
            .collect()
    }
}

impl Ownership {
    fn new(now: Instant, rank: Rank) -> Self {
        Self {
            rank,
            since: now,
            is_active: false,
            used_at: None,
        }
    }

    fn is_unused(&self) -> bool {
        self.is_active && self.used_at.is_none() && self.rank.priority != Priority::Used
    }

    fn is_provisional(&self) -> bool {
        matches!(self.rank.priority, Priority::Interim | Priority::Unconfirmed)
    }

    /// The next priority, and when it is reached.
    fn promotion(&self, majority_since: Option<Instant>) -> Option<(Instant, Priority)> {
        if !self.is_active {
            return None;
        }

        let used = self.used_at.map(|at| (at + EVIDENCE_DELAY, Priority::Used));
        let quorate = majority_since.map(|at| (at.max(self.since) + EVIDENCE_DELAY, Priority::Quorate));
        match self.rank.priority {
            Priority::Resuming => Some((self.since, Priority::Unconfirmed)),
            Priority::Interim => Some((self.since + INTERIM_PERIOD, Priority::Unconfirmed)),
            Priority::Unconfirmed => used.into_iter().chain(quorate).min(),
            Priority::Quorate => used,
            Priority::Used => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// Updates the table, and returns whether the address still counts as a takeover.
    fn is_takeover_at(table: &mut OwnershipTable, now: Instant) -> bool {
        table.update(now, &[ADDRESS].into(), |_| OwnershipState::Active);
        table.takeovers().contains(&ADDRESS)
    }

    #[test]
    fn a_node_that_may_be_cut_off_resets_no_connections() {
        let start = Instant::now();
        let later = start + Duration::from_secs(60);
        let mut table = OwnershipTable::default();

        table.take_over(ADDRESS);
        assert!(is_takeover_at(&mut table, start));
        assert!(is_takeover_at(&mut table, later));

        table.record_use(later, ADDRESS);
        assert!(is_takeover_at(&mut table, later));
        assert!(!is_takeover_at(&mut table, later + Duration::from_secs(2)));
    }
}
