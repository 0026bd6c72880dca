//! Tracks which nodes are up, and which addresses they are candidates for. This is a state machine without clock and
//! sockets.
//!
//! Every announcer sends a heartbeat to every peer in each interval. A peer without heartbeats for the timeout is down. The
//! API provides the list of nodes, but not their liveness, so failover works while the server is down.
//!
//! Each announcer decides by its own view of the API which addresses it is a candidate for, and tells the others: each
//! heartbeat has a version of the list, and peers without that version get the list. So all nodes elect among the same
//! candidates even while their views of the API differ, and a stale view never leaves an address without an owner.
//!
//! An announcer that stops sends a last heartbeat and no farewell. Its node still forwards client traffic, and if it
//! restarts within the timeout, as in an upgrade, no address moves and no connection breaks.
//!
//! An announcer that starts, or whose links come back, listens first (`Phase::Settling`): until it has heard every peer, or
//! for two intervals. Live peers answer its first heartbeat at once. Without this phase, it would briefly claim all
//! addresses. Peers that considered it up wait until it has settled.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use crate::election::{Scores, elect};
use crate::message::{Body, CandidateChunk, CandidateList, Heartbeat, Message, Phase, ReceiverHealth};
use crate::networks;

/// Chunks of a list that a peer gets with one heartbeat.
const CHUNKS_AT_ONCE: usize = 64;

/// Settling takes this many intervals if some peers do not respond.
const SETTLING_INTERVALS: u32 = 2;
/// Peers wait this many intervals for an announcer to settle, longer than it takes.
const GRACE_INTERVALS: u32 = 3;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
}

#[derive(Debug)]
pub(crate) struct Membership {
    me: Box<str>,
    incarnation: u64,
    number: u64,
    timing: Timing,
    phase: Phase,
    settled_at: Instant,
    list: Arc<CandidateList>,
    macs: Vec<Mac>,
    peers: BTreeMap<Box<str>, Peer>,
    /// Only for addresses with preferred nodes.
    scores: BTreeMap<IpAddr, Scores>,
    /// The health of the peers according to the API.
    health: BTreeMap<Box<str>, ReceiverHealth>,
    next_heartbeat: Instant,
    is_urgent: bool,
    changes: u64,
    arrivals: u64,
}

#[derive(Debug, Default)]
struct Peer {
    address: Option<IpAddr>,
    alive: bool,
    state: Option<PeerState>,
    /// It was active and is settling again without having been down, and stays a candidate until then.
    grace: Option<Instant>,
    /// Its candidacies. The previous list stays until the new one is complete.
    list: Option<Arc<CandidateList>>,
    incoming: Option<Incoming>,
}

#[derive(Debug)]
struct PeerState {
    at: Instant,
    incarnation: u64,
    number: u64,
    beat: Heartbeat,
}

/// An incomplete list.
#[derive(Debug)]
struct Incoming {
    version: u64,
    count: u16,
    chunks: BTreeMap<u16, Vec<IpAddr>>,
}

impl Membership {
    pub(crate) fn new(me: &str, incarnation: u64, timing: Timing, now: Instant) -> Self {
        Self {
            me: me.into(),
            incarnation,
            number: 0,
            timing,
            phase: Phase::Settling,
            settled_at: now + timing.interval * SETTLING_INTERVALS,
            list: Arc::new(CandidateList::new(Default::default())),
            macs: Vec::new(),
            peers: BTreeMap::new(),
            scores: BTreeMap::new(),
            health: BTreeMap::new(),
            next_heartbeat: now,
            is_urgent: false,
            changes: 0,
            arrivals: 0,
        }
    }

    /// Grows whenever elections may have a different result.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Grows whenever a peer comes up.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    pub(crate) fn me(&self) -> &str {
        &self.me
    }

    pub(crate) fn is_settling(&self) -> bool {
        self.phase == Phase::Settling
    }

    /// The numbers of all peers and of those that are up.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.peers.len(), self.peers.values().filter(|p| p.alive).count())
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(|(_, p)| p.alive)
            .map(|(name, _)| &**name)
    }

    /// The elected candidate.
    pub(crate) fn owner(&self, address: IpAddr) -> Option<&str> {
        let me = (self.phase == Phase::Active && self.list.contains(address)).then_some(&*self.me);
        elect(
            address,
            self.scores.get(&address),
            self.competitors(address).chain(me),
        )
    }

    /// The other nodes that compete for the address.
    pub(crate) fn competitors(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let competitors = self.peers.iter().filter(move |(name, peer)| {
            // A node that is not ready withdraws its candidacies. If it does not receive this node's
            // heartbeats, its new list never arrives.
            peer.is_candidate(address) && (peer.is_listed() || self.is_ready(name))
        });
        competitors.map(|(name, _)| &**name)
    }

    /// Whether a competitor is on the address's network, and is not less preferred than this node.
    pub(crate) fn has_rival_on_network(&self, address: IpAddr) -> bool {
        let score = |node: &str| self.scores.get(&address).and_then(|scores| scores.get(node));
        self.competitors(address).any(|name| {
            let state = self.peers.get(name).and_then(|peer| peer.state.as_ref());
            score(name) >= score(&self.me)
                && state.is_some_and(|state| networks::contain(&state.beat.macs, address))
        })
    }

    /// Whether the API reports it as ready, or does not report its state.
    fn is_ready(&self, peer: &str) -> bool {
        self.health.get(peer).is_none_or(|health| health.is_ready)
    }

    /// The newest state of this node's Node that live peers have.
    pub(crate) fn own_health(&self) -> Option<ReceiverHealth> {
        let alive = self.peers.values().filter(|p| p.alive);
        alive
            .filter_map(Peer::report)
            .max_by_key(|health| health.revision)
    }

    /// The live peer with a link of this MAC address.
    pub(crate) fn peer_with(&self, mac: Mac) -> Option<&str> {
        let has = |p: &Peer| p.alive && p.state.as_ref().is_some_and(|h| h.beat.macs.contains(&mac));
        self.peers.iter().find(|(_, p)| has(p)).map(|(name, _)| &**name)
    }

    /// Sets the other nodes, with their addresses for heartbeats. Messages of all others are ignored.
    pub(crate) fn set_peers(&mut self, nodes: BTreeMap<Box<str>, Option<IpAddr>>) {
        let mut before = std::mem::take(&mut self.peers);
        for (name, address) in nodes {
            let peer = before.remove(&name).unwrap_or_else(|| {
                self.is_urgent = true;
                Peer::default()
            });
            self.peers.insert(name, Peer { address, ..peer });
        }
        self.changes += u64::from(!before.is_empty());
    }

    /// Sets the addresses that this node is a candidate for.
    pub(crate) fn set_candidacies(&mut self, list: CandidateList) {
        if *self.list != list {
            self.list = Arc::new(list);
            self.resolve_lists();
            self.changed();
        }
    }

    pub(crate) fn set_scores(&mut self, scores: BTreeMap<IpAddr, Scores>) {
        self.changes += u64::from(self.scores != scores);
        self.scores = scores;
    }

    /// Sets the health of the peers according to the API, which is forwarded to them.
    pub(crate) fn set_health(&mut self, health: BTreeMap<Box<str>, ReceiverHealth>) {
        if self.health != health {
            self.health = health;
            self.changed();
        }
    }

    pub(crate) fn set_macs(&mut self, macs: Vec<Mac>) {
        self.is_urgent |= self.macs != macs;
        self.macs = macs;
    }

    /// Listens again before taking part in elections, as the state of peers may be outdated.
    pub(crate) fn settle(&mut self, now: Instant) {
        self.phase = Phase::Settling;
        self.settled_at = now + self.timing.interval * SETTLING_INTERVALS;
        self.changed();
    }

    /// Sends the next heartbeat at once.
    pub(crate) fn send_now(&mut self) {
        self.is_urgent = true;
    }

    /// False for a message that is outdated or from an unknown node.
    pub(crate) fn receive(&mut self, now: Instant, message: Message) -> bool {
        let is_ready = self.is_ready(&message.node);
        let Some(peer) = self.peers.get_mut(&message.node) else {
            return false;
        };
        match message.body {
            Body::Chunk(chunk) => {
                if peer.add_chunk(chunk) {
                    self.changes += 1;
                }
            }
            Body::Heartbeat(beat) => {
                let state = PeerState {
                    at: now,
                    incarnation: message.incarnation,
                    number: message.number,
                    beat,
                };
                if !peer.is_newer(&state) {
                    return false;
                }
                let (was_alive, was_phase) = (peer.alive, peer.phase());
                let (former_report, was_listed) = (peer.report(), peer.is_listed());
                let has_other_links = peer
                    .state
                    .as_ref()
                    .is_some_and(|h| h.beat.macs != state.beat.macs);
                let is_restarted = peer
                    .state
                    .as_ref()
                    .is_none_or(|h| h.incarnation != state.incarnation);
                peer.grace = match state.beat.phase {
                    Phase::Active => None,
                    Phase::Settling if was_alive && was_phase == Some(Phase::Active) => {
                        Some(now + self.timing.interval * GRACE_INTERVALS)
                    }
                    Phase::Settling => peer.grace,
                };
                peer.alive = true;
                peer.state = Some(state);
                let is_changed = peer.phase() != was_phase
                    || has_other_links
                    || peer.report() != former_report
                    || (!is_ready && peer.is_listed() != was_listed);
                self.changes += u64::from(!was_alive || is_changed);
                self.arrivals += u64::from(!was_alive);
                // A peer that has just started waits for this node.
                self.is_urgent |= is_restarted || !was_alive;
                self.resolve_lists();
            }
        }
        self.end_settling(now);
        true
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        for peer in self.peers.values_mut().filter(|p| p.alive) {
            if peer
                .state
                .as_ref()
                .is_none_or(|h| h.at + self.timing.timeout <= now)
            {
                peer.alive = false;
                peer.grace = None;
                self.changes += 1;
            }
            if peer.grace.is_some_and(|until| until <= now) {
                peer.grace = None;
                self.changes += 1;
            }
        }
        self.end_settling(now);
    }

    /// When to call [`tick`](Self::tick) and [`messages`](Self::messages) again, unless a message arrives before.
    pub(crate) fn deadline(&self) -> Instant {
        let deaths = self
            .peers
            .values()
            .filter(|p| p.alive)
            .filter_map(|p| Some(p.state.as_ref()?.at + self.timing.timeout));
        let graces = self.peers.values().filter_map(|p| p.grace);
        let settled = (self.phase == Phase::Settling).then_some(self.settled_at);
        let earliest = deaths
            .chain(graces)
            .chain(settled)
            .fold(self.next_heartbeat, Instant::min);
        if self.is_urgent {
            earliest.min(self.next_heartbeat - self.timing.interval)
        } else {
            earliest
        }
    }

    pub(crate) fn messages(&mut self, now: Instant) -> Vec<(IpAddr, Message)> {
        let due = now >= self.next_heartbeat;
        if !due && !self.is_urgent {
            return Vec::new();
        }
        if due {
            // Not `now + interval`, so that one late heartbeat does not delay the others.
            self.next_heartbeat =
                (self.next_heartbeat + self.timing.interval).max(now + self.timing.interval / 2);
        }
        self.is_urgent = false;
        self.number += 1;
        let chunks = self.list.chunks();
        let mut messages = Vec::new();
        for (name, peer) in &self.peers {
            let Some(address) = peer.address else { continue };
            let beat = Heartbeat {
                phase: self.phase,
                list: self.list.version(),
                held: peer.list.as_ref().map_or(0, |l| l.version()),
                macs: self.macs.clone(),
                receiver: self.health.get(name).copied(),
            };
            messages.push((address, self.message(Body::Heartbeat(beat))));
            // A large list waits for the next regular heartbeat. By then, the peer may have computed the same
            // list itself.
            if peer.lacks(&self.list) && (due || chunks.len() == 1) {
                // Start with another chunk each time, because it is unknown which ones were lost.
                let from = usize::try_from(self.number).unwrap_or(0) * CHUNKS_AT_ONCE % chunks.len();
                let some = chunks
                    .iter()
                    .cycle()
                    .skip(from)
                    .take(CHUNKS_AT_ONCE.min(chunks.len()));
                messages.extend(some.map(|p| (address, self.message(Body::Chunk(p.clone())))));
            }
        }
        messages
    }

    fn message(&self, body: Body) -> Message {
        Message {
            node: self.me.clone(),
            incarnation: self.incarnation,
            number: self.number,
            body,
        }
    }

    fn changed(&mut self) {
        self.changes += 1;
        self.is_urgent = true;
    }

    fn end_settling(&mut self, now: Instant) {
        let all_heard = || self.peers.values().all(|p| p.alive && p.is_listed());
        if self.phase == Phase::Settling && (now >= self.settled_at || all_heard()) {
            self.phase = Phase::Active;
            self.changed();
        }
    }

    /// Finds lists by their version, which is the same for equal lists. Most peers have the same list as this node
    /// or another peer, and need not send it.
    fn resolve_lists(&mut self) {
        let missing: Vec<(Box<str>, u64)> = self
            .peers
            .iter()
            .filter(|(_, p)| !p.is_listed())
            .filter_map(|(name, p)| Some((name.clone(), p.state.as_ref()?.beat.list)))
            .collect();
        for (name, version) in missing {
            let lists =
                std::iter::once(&self.list).chain(self.peers.values().filter_map(|p| p.list.as_ref()));
            let found = lists.into_iter().find(|l| l.version() == version).cloned();
            if let (Some(list), Some(peer)) = (found, self.peers.get_mut(&name)) {
                peer.list = Some(list);
                self.changes += 1;
            }
        }
    }
}

impl Peer {
    fn phase(&self) -> Option<Phase> {
        self.state.as_ref().map(|h| h.beat.phase)
    }

    /// The peer's knowledge of this node.
    fn report(&self) -> Option<ReceiverHealth> {
        self.state.as_ref()?.beat.receiver
    }

    fn is_candidate(&self, address: IpAddr) -> bool {
        self.alive
            && (self.phase() == Some(Phase::Active) || self.grace.is_some())
            && self.list.as_ref().is_some_and(|l| l.contains(address))
    }

    /// Whether its current list is known.
    fn is_listed(&self) -> bool {
        let version = self.state.as_ref().map(|h| h.beat.list);
        version.is_some() && self.list.as_ref().map(|l| l.version()) == version
    }

    /// Whether it is up and does not have this list.
    fn lacks(&self, list: &CandidateList) -> bool {
        self.alive && self.state.as_ref().is_some_and(|h| h.beat.held != list.version())
    }

    /// Datagrams may arrive out of order. After downtime, a peer may restart with lower numbers if its clock
    /// was set back.
    fn is_newer(&self, new: &PeerState) -> bool {
        let newer = |old: &PeerState| (new.incarnation, new.number) > (old.incarnation, old.number);
        !self.alive || self.state.as_ref().is_none_or(newer)
    }

    /// True if this completes the list.
    fn add_chunk(&mut self, chunk: CandidateChunk) -> bool {
        let expected = self.state.as_ref().map(|h| h.beat.list);
        if expected != Some(chunk.version) || self.is_listed() {
            return false;
        }
        let incoming = match &mut self.incoming {
            Some(incoming) if (incoming.version, incoming.count) == (chunk.version, chunk.count) => incoming,
            other => other.insert(Incoming {
                version: chunk.version,
                count: chunk.count,
                chunks: BTreeMap::new(),
            }),
        };
        incoming.chunks.insert(chunk.index, chunk.addresses);
        if incoming.chunks.len() < usize::from(incoming.count) {
            return false;
        }
        let chunks = self.incoming.take().map(|i| i.chunks).unwrap_or_default();
        let list = CandidateList::new(chunks.into_values().flatten().collect());
        let is_valid = list.version() == chunk.version;
        if is_valid {
            self.list = Some(Arc::new(list));
        }
        is_valid
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
