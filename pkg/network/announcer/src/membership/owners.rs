//! Determines which node holds an address, and which node is elected for it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::Membership;
use super::peer::Peer;
use crate::election::{self, Candidate};
use crate::holdings::{Priority, Rank};
use crate::message::Phase;
use crate::networks;

/// A claim within this time after a peer went down replaces that peer.
const RECENTLY_DOWN: Duration = Duration::from_secs(1);

impl Membership {
    /// The elected candidate.
    pub(crate) fn owner(&self, address: IpAddr) -> Option<&str> {
        let mut candidates: Vec<Candidate<'_>> = self
            .competing(address)
            .map(|(name, peer)| peer.candidate(name, address))
            .collect();
        if self.phase == Phase::Active && self.competes(address) {
            candidates.push(Candidate {
                node: &self.local_node,
                rank: self.own_rank(address),
                is_legacy: false,
            });
        }

        election::owner(address, self.scores.get(&address), &candidates)
    }

    /// Whether this node reports itself as a candidate for the address.
    fn competes(&self, address: IpAddr) -> bool {
        self.list.contains(address)
    }

    /// The other nodes that compete for the address.
    pub(crate) fn competitors(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        self.competing(address).map(|(name, _)| name)
    }

    fn competing(&self, address: IpAddr) -> impl Iterator<Item = (&str, &Peer)> {
        self.peers
            .iter()
            .filter(move |(name, peer)| self.peer_competes(name, peer, address))
            .map(|(name, peer)| (&**name, peer))
    }

    fn peer_competes(&self, name: &str, peer: &Peer, address: IpAddr) -> bool {
        // A node that is not ready withdraws its candidacies. If it does not receive this node's heartbeats,
        // its new list never arrives.
        let is_current = peer.has_current_list() || self.is_ready(name);
        if !peer.is_candidate(address) || !is_current {
            return false;
        }

        // A restarted node that is still settling competes for the addresses that it held, unless they have
        // moved.
        peer.is_active() || (peer.rank(address).is_some() && !self.has_active_holder(address))
    }

    pub(crate) fn own_rank(&self, address: IpAddr) -> Option<Rank> {
        self.holdings.rank(address)
    }

    /// The best of the live peers that hold the address, whether or not they compete for it.
    pub(crate) fn holder(&self, address: IpAddr) -> Option<(&str, Rank)> {
        self.peers
            .iter()
            .filter_map(|(name, peer)| Some((&**name, peer.rank(address)?)))
            .max_by_key(|(_, rank)| *rank)
    }

    /// Whether a peer answers for the address.
    pub(crate) fn is_taken_over(&self, address: IpAddr) -> bool {
        self.holder(address)
            .is_some_and(|(_, rank)| rank.priority != Priority::Resuming)
    }

    fn has_active_holder(&self, address: IpAddr) -> bool {
        let own = self.own_rank(address);
        own.is_some_and(|rank| rank.priority != Priority::Resuming) || self.is_taken_over(address)
    }

    /// Whether a peer that has just gone down may have held the address.
    pub(crate) fn has_lost_holder(&self, now: Instant, address: IpAddr) -> bool {
        self.peers.values().filter(|peer| !peer.alive).any(|peer| {
            let is_recent = peer
                .state
                .as_ref()
                .is_some_and(|state| now < state.at + self.timing.timeout + RECENTLY_DOWN);
            is_recent && peer.may_have_held(address)
        })
    }

    /// The highest term in the last holdings of all peers.
    pub(crate) fn term_max(&self) -> u32 {
        self.peers
            .values()
            .map(|peer| peer.holdings.complete.term_max())
            .max()
            .unwrap_or_default()
    }

    /// Whether a competitor is on the address's network, and is not less preferred than this node.
    pub(crate) fn has_competitor_on_network(&self, address: IpAddr) -> bool {
        self.competitors(address).any(|name| {
            let state = self.peers.get(name).and_then(|peer| peer.state.as_ref());
            self.score(address, name) >= self.score(address, &self.local_node)
                && state.is_some_and(|state| networks::contain(&state.heartbeat.macs, address))
        })
    }

    fn score(&self, address: IpAddr, node: &str) -> Option<i64> {
        self.scores.get(&address)?.get(node).copied()
    }
}
