//! Tracks this node's tenures: the periods in which it holds an address, each with a [`Standing`].
//!
//! A tenure survives interruptions in which the node does not answer, such as a restart or a brief loss of
//! carrier. It ends when another node wins the election.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::holdings::{Holdings, Rank, Standing};

/// How long after a takeover the silent holder may reclaim its address. Meanwhile the new holder drops segments
/// of unknown connections, instead of resetting them. If the old holder is dead, this delays the resets: with
/// the default timeout, until the retransmission that a Linux client sends after 3 s.
pub(crate) const INTERIM: Duration = Duration::from_secs(2);
/// How long clients may still send to a node that has yielded an address: until the holder's last
/// announcement reaches them.
const STALE_NEIGHBOURS: Duration = Duration::from_secs(6);
/// A majority or a client raises the standing only after this delay. An isolated node sees both just after the
/// partition heals, before it has learnt of the real holder.
const EVIDENCE_DELAY: Duration = Duration::from_secs(1);

/// The ranks that a restarted announcer resumes.
pub(crate) type Ranks = BTreeMap<IpAddr, Rank>;

#[derive(Debug, Default)]
pub(crate) struct Tenures {
    tenures: BTreeMap<IpAddr, Tenure>,
    /// Addresses of a silent holder, from the election until the interim period has passed and the tenure is
    /// confirmed.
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
struct Tenure {
    rank: Rank,
    since: Instant,
    /// Whether the node answers for the address.
    is_active: bool,
    /// When a client first contacted the address here.
    used_at: Option<Instant>,
}

/// This node's current relation to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Possession {
    Answering,
    /// The node does not answer, but may resume without a move.
    Interrupted,
    /// Another node answers.
    Yielded,
    Lost,
}

impl Tenures {
    pub(crate) fn resume(&mut self, now: Instant, ranks: Ranks) {
        for (address, rank) in ranks {
            self.observe_term(rank.term);
            self.tenures.insert(address, Tenure::new(now, rank));
        }
    }

    pub(crate) fn has(&self, address: IpAddr) -> bool {
        self.tenures.contains_key(&address)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tenures.is_empty()
    }

    /// The addresses that this node holds without answering for them.
    pub(crate) fn interrupted(&self) -> impl Iterator<Item = IpAddr> {
        self.tenures
            .iter()
            .filter(|(_, tenure)| !tenure.is_active)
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

    /// Records that this node has won the address because its holder fell silent.
    pub(crate) fn take_over(&mut self, address: IpAddr) {
        if !self.has(address) {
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
        match self.tenures.get_mut(&address) {
            Some(tenure) if tenure.is_unused() => {
                tenure.used_at = Some(now);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn is_used(&self, address: IpAddr) -> bool {
        self.tenures
            .get(&address)
            .is_some_and(|tenure| tenure.rank.standing == Standing::Used)
    }

    pub(crate) fn has_unused(&self) -> bool {
        self.tenures.values().any(Tenure::is_unused)
    }

    /// Starts, ends and promotes tenures. `won` are the addresses whose election this node has won.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        won: &BTreeSet<IpAddr>,
        possession: impl Fn(IpAddr) -> Possession,
    ) {
        let term = self.term.saturating_add(1);
        for &address in won {
            if !self.has(address) && possession(address) == Possession::Answering {
                let standing = if self.takeovers.contains(&address) {
                    Standing::Interim
                } else {
                    Standing::Unconfirmed
                };
                self.tenures
                    .insert(address, Tenure::new(now, Rank { standing, term }));
                self.term = term;
            }
        }

        let majority_since = self.majority_since;
        self.yielded.retain(|_, until| now < *until);
        self.tenures.retain(|address, tenure| {
            let possession = possession(*address);
            tenure.is_active = possession == Possession::Answering;
            while let Some((at, standing)) = tenure.promotion(majority_since)
                && at <= now
            {
                tenure.rank.standing = standing;
            }

            if possession == Possession::Yielded {
                self.yielded.insert(*address, now + STALE_NEIGHBOURS);
            }
            matches!(possession, Possession::Answering | Possession::Interrupted)
        });

        // Without a majority or a client, this node may be the isolated one. When the partition heals, some
        // segments of the real holder's connections reach it before it yields.
        self.takeovers.retain(|address| {
            won.contains(address) && self.tenures.get(address).is_none_or(Tenure::is_provisional)
        });
    }

    /// When [`update`](Self::update) has its next effect.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.tenures
            .values()
            .filter_map(|tenure| tenure.promotion(self.majority_since))
            .map(|(at, _)| at)
            .chain(self.yielded.values().copied())
            .min()
    }

    /// The holdings to report to peers.
    pub(crate) fn holdings(&self) -> Holdings {
        let mut ranks = Ranks::new();
        for (address, tenure) in &self.tenures {
            let mut rank = tenure.rank;
            if !tenure.is_active {
                rank.standing = Standing::Resuming;
            }
            ranks.insert(*address, rank);
        }

        Holdings::new(ranks)
    }

    pub(crate) fn ranks(&self) -> Ranks {
        self.tenures
            .iter()
            .map(|(address, tenure)| (*address, tenure.rank))
            .collect()
    }
}

impl Tenure {
    fn new(now: Instant, rank: Rank) -> Self {
        Self {
            rank,
            since: now,
            is_active: false,
            used_at: None,
        }
    }

    fn is_unused(&self) -> bool {
        self.is_active && self.used_at.is_none() && self.rank.standing != Standing::Used
    }

    fn is_provisional(&self) -> bool {
        matches!(self.rank.standing, Standing::Interim | Standing::Unconfirmed)
    }

    /// The next standing, and when it is reached.
    fn promotion(&self, majority_since: Option<Instant>) -> Option<(Instant, Standing)> {
        if !self.is_active {
            return None;
        }

        let used = self.used_at.map(|at| (at + EVIDENCE_DELAY, Standing::Used));
        let quorate = majority_since.map(|at| (at.max(self.since) + EVIDENCE_DELAY, Standing::Quorate));
        match self.rank.standing {
            Standing::Resuming => Some((self.since, Standing::Unconfirmed)),
            Standing::Interim => Some((self.since + INTERIM, Standing::Unconfirmed)),
            Standing::Unconfirmed => used.into_iter().chain(quorate).min(),
            Standing::Quorate => used,
            Standing::Used => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_may_be_cut_off_resets_no_connections() {
        let (address, start) = (IpAddr::from([192, 0, 2, 1]), Instant::now());
        let mut tenures = Tenures::default();
        tenures.take_over(address);
        let is_protecting = |tenures: &mut Tenures, seconds| {
            let now = start + Duration::from_secs(seconds);
            tenures.update(now, &[address].into(), |_| Possession::Answering);
            tenures.takeovers().contains(&address)
        };
        assert!(is_protecting(&mut tenures, 0));
        assert!(is_protecting(&mut tenures, 60));

        tenures.record_use(start + Duration::from_secs(60), address);
        assert!(is_protecting(&mut tenures, 60));
        assert!(!is_protecting(&mut tenures, 62));
    }
}
