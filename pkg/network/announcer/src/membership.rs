//! Tracks which nodes are up, and which addresses they are candidates for. This is a state machine without
//! clock and sockets.
//!
//! Every announcer sends a heartbeat to every peer in each interval. A peer without heartbeats for the
//! timeout is down. The API provides the list of nodes, but not their liveness, so failover works while the
//! server is down.
//!
//! Each announcer decides from its own view of the API which addresses it is a candidate for, and publishes
//! that: each heartbeat has a version of the list, and peers without that version are sent the list. So all
//! nodes elect among the same candidates even while their views of the API differ, and a stale view never
//! leaves an address without an owner.
//!
//! The addresses that an announcer holds are reported in the same way (`holdings`).
//!
//! Without LoadBalancer addresses nothing can fail over, and heartbeats are marked as idle. While a node and all
//! its live peers are idle, it sends them only every few seconds. The first address ends that at once. Earlier
//! releases are never idle.
//!
//! A stopping announcer sends a last heartbeat and no leave message. Its node still forwards client traffic,
//! and if it restarts within the timeout, as in an upgrade, no address moves and no connection breaks.
//!
//! An announcer that starts, or whose links come back, listens first (`Phase::Settling`): until it has heard
//! from every peer, or for two intervals. Live peers reply to its first heartbeat immediately. Without this
//! phase, it would briefly claim all addresses. Peers that considered it up wait until it has settled.

mod peer;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use self::peer::{Peer, PeerState};
use crate::config::DEFAULT_TIMEOUT;
use crate::election::{self, Candidate, Scores};
use crate::holdings::{Holdings, Rank, Standing, Versions};
use crate::message::{Body, CandidateList, Heartbeat, Message, Phase, ReceiverHealth};
use crate::networks;
use crate::plan::Host;

/// Maximum number of list chunks sent to a peer with one heartbeat.
const CHUNKS_PER_HEARTBEAT: usize = 64;

/// The interval of heartbeats, and the least timeout, among idle nodes.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(17);
/// Marks a heartbeat as idle, as a link address that earlier releases ignore: the bits for "group" and "locally
/// administered", and a word.
const IDLE_MARK: Mac = *b"\x03idle\0";

/// Settling takes this many intervals if some peers do not respond.
const SETTLING_INTERVALS: u32 = 2;
/// Peers wait this many intervals for an announcer to settle, longer than it takes.
const GRACE_INTERVALS: u32 = 3;
/// A claim within this time after a peer went down replaces that peer.
const RECENTLY_DOWN: Duration = Duration::from_secs(1);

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
    settling_since: Instant,
    list: Arc<CandidateList>,
    holdings: Holdings,
    macs: Vec<Mac>,
    peers: BTreeMap<Box<str>, Peer>,
    /// The scores, only for addresses with preferred nodes.
    scores: BTreeMap<IpAddr, Scores>,
    /// The health of the peers according to the API.
    health: BTreeMap<Box<str>, ReceiverHealth>,
    next_heartbeat: Instant,
    last_heartbeat: Instant,
    is_urgent: bool,
    /// Whether this node knows of no LoadBalancer address.
    is_idle: bool,
    /// When it ceased to be idle. Idle peers get the usual timeout from then on.
    busy_since: Instant,
    /// Whether `next_heartbeat` is an idle interval after the last one.
    is_slow: bool,
    changes: u64,
    arrivals: u64,
}

impl Membership {
    pub(crate) fn new(me: &str, incarnation: u64, timing: Timing, now: Instant) -> Self {
        Self {
            me: me.into(),
            incarnation,
            number: 0,
            timing,
            phase: Phase::Settling,
            settling_since: now,
            list: Arc::new(CandidateList::new(Default::default())),
            holdings: Holdings::default(),
            macs: Vec::new(),
            peers: BTreeMap::new(),
            scores: BTreeMap::new(),
            health: BTreeMap::new(),
            next_heartbeat: now,
            last_heartbeat: now,
            is_urgent: false,
            is_idle: false,
            busy_since: now,
            is_slow: false,
            changes: 0,
            arrivals: 0,
        }
    }

    /// A counter that increases whenever elections may have a different result.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// A counter that increases whenever a peer has come up and its holdings are known.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    pub(crate) fn me(&self) -> &str {
        &self.me
    }

    pub(crate) fn is_settling(&self) -> bool {
        self.phase == Phase::Settling
    }

    /// The number of peers, and the number that are up.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.peers.len(), self.peers.values().filter(|p| p.alive).count())
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(|(_, p)| p.alive)
            .map(|(name, _)| &**name)
    }

    /// Whether this node and the peers that are up are more than half of all nodes.
    pub(crate) fn has_majority(&self) -> bool {
        let (peers, alive) = self.counts();
        (alive + 1) * 2 > peers + 1
    }

    /// The elected candidate.
    pub(crate) fn owner(&self, address: IpAddr) -> Option<&str> {
        let peers = self
            .competing(address)
            .map(|(name, peer)| peer.candidate(name, address));
        let mut candidates: Vec<Candidate<'_>> = peers.collect();
        if self.phase == Phase::Active && self.competes(address) {
            candidates.push(Candidate {
                node: &self.me,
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
        let competitors = self.peers.iter().filter(move |(name, peer)| {
            // A node that is not ready withdraws its candidacies. If it does not receive this node's
            // heartbeats, its new list never arrives.
            let is_current = peer.is_listed() || self.is_ready(name);
            // A restarted node that is still settling competes for what it held, unless that has moved.
            let resumes = || peer.rank(address).is_some() && !self.is_answered(address);
            peer.is_candidate(address) && is_current && (peer.is_active() || resumes())
        });
        competitors.map(|(name, peer)| (&**name, peer))
    }

    pub(crate) fn own_rank(&self, address: IpAddr) -> Option<Rank> {
        self.holdings.rank(address)
    }

    /// The best of the live peers that hold the address, whether or not they compete for it.
    pub(crate) fn holder(&self, address: IpAddr) -> Option<(&str, Rank)> {
        let holders = self
            .peers
            .iter()
            .filter_map(|(name, peer)| Some((&**name, peer.rank(address)?)));
        holders.max_by_key(|(_, rank)| *rank)
    }

    /// Whether a peer answers for the address.
    pub(crate) fn is_taken_over(&self, address: IpAddr) -> bool {
        self.holder(address)
            .is_some_and(|(_, rank)| rank.standing != Standing::Resuming)
    }

    fn is_answered(&self, address: IpAddr) -> bool {
        let own = self.own_rank(address);
        own.is_some_and(|rank| rank.standing != Standing::Resuming) || self.is_taken_over(address)
    }

    /// Whether a peer that has just gone down may have held the address.
    pub(crate) fn has_lost_holder(&self, now: Instant, address: IpAddr) -> bool {
        let is_recent = |state: &PeerState| now < state.at + self.timing.timeout + RECENTLY_DOWN;
        let mut down = self.peers.values().filter(|peer| !peer.alive);
        down.any(|peer| peer.state.as_ref().is_some_and(is_recent) && peer.may_have_held(address))
    }

    /// The highest term in the last holdings of all peers.
    pub(crate) fn term_max(&self) -> u32 {
        let terms = self.peers.values().map(|peer| peer.holdings.complete.term_max());
        terms.max().unwrap_or_default()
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

    /// Whether the API reports the peer as ready, or does not report its state.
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

    /// The host with a link of this MAC address.
    pub(crate) fn host_with(&self, mac: Mac) -> Host {
        let has = |peer: &Peer| {
            peer.state
                .as_ref()
                .is_some_and(|state| state.beat.macs.contains(&mac))
        };
        let peers = self.peers.iter().filter(|(_, peer)| has(peer));
        match peers.max_by_key(|(_, peer)| peer.alive) {
            Some((name, peer)) if peer.alive => Host::Live(name.to_string()),
            Some((name, _)) => Host::Silent(name.to_string()),
            None => Host::Foreign,
        }
    }

    /// Sets the other nodes, with their addresses for heartbeats. Messages from any other node are ignored.
    pub(crate) fn set_peers(&mut self, nodes: BTreeMap<Box<str>, Option<IpAddr>>) {
        let mut before = std::mem::take(&mut self.peers);
        for (name, address) in nodes {
            let mut peer = before.remove(&name).unwrap_or_else(|| {
                self.is_urgent = true;
                Peer::default()
            });
            peer.address = address;
            self.peers.insert(name, peer);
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

    pub(crate) fn set_holdings(&mut self, holdings: Holdings) {
        if self.holdings != holdings {
            self.holdings = holdings;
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

    pub(crate) fn set_idle(&mut self, now: Instant, is_idle: bool) {
        if std::mem::replace(&mut self.is_idle, is_idle) != is_idle {
            self.busy_since = now;
            self.is_urgent = true;
        }
    }

    /// Whether no live peer expects frequent heartbeats.
    fn may_slow_down(&self) -> bool {
        let mut alive = self.peers.values().filter(|peer| peer.alive);
        self.is_idle
            && self.phase == Phase::Active
            && alive.all(|peer| peer.state.as_ref().is_some_and(|state| state.is_idle))
    }

    /// When a peer is down, unless another heartbeat arrives.
    fn expiry(&self, state: &PeerState) -> Instant {
        match (state.is_idle, self.is_idle) {
            (true, true) => state.at + self.timing.timeout.max(IDLE_TIMEOUT),
            (true, false) => state.at.max(self.busy_since) + self.timing.timeout,
            (false, _) => state.at + self.timing.timeout,
        }
    }

    pub(crate) fn set_macs(&mut self, macs: Vec<Mac>) {
        self.is_urgent |= self.macs != macs;
        self.macs = macs;
    }

    /// Listens again before taking part in elections, as the state of peers may be outdated.
    pub(crate) fn settle(&mut self, now: Instant) {
        self.phase = Phase::Settling;
        self.settling_since = now;
        self.changed();
    }

    /// Settles again if this process has sent no heartbeat for so long that peers may have replaced it. Their
    /// timeout may be shorter than this node's. Returns whether it did.
    pub(crate) fn settle_after_stall(&mut self, now: Instant) -> bool {
        let limit = self
            .timing
            .timeout
            .min(DEFAULT_TIMEOUT)
            .max(self.timing.interval * 2);
        let has_stalled =
            !self.peers.is_empty() && !self.may_slow_down() && now >= self.last_heartbeat + limit;
        if has_stalled {
            self.last_heartbeat = now;
            self.settle(now);
        }
        has_stalled
    }

    /// Sends the next heartbeat at once.
    pub(crate) fn send_now(&mut self) {
        self.is_urgent = true;
    }

    /// Handles a message. Returns false if it is stale or from an unknown node.
    pub(crate) fn receive(&mut self, now: Instant, message: Message) -> bool {
        let Some(peer) = self.peers.get_mut(&message.node) else {
            return false;
        };
        match message.body {
            Body::Chunk(chunk) => self.changes += u64::from(peer.add_chunk(chunk)),
            Body::Holdings(chunk) => {
                let is_expected = peer
                    .versions()
                    .is_some_and(|versions| versions.own == chunk.version);
                self.changes += u64::from(is_expected && peer.holdings.add(chunk));
            }
            Body::Heartbeat(mut beat) => {
                let is_idle = beat.macs.extract_if(.., |mac| *mac == IDLE_MARK).count() > 0;
                let state = PeerState {
                    at: now,
                    is_idle,
                    incarnation: message.incarnation,
                    number: message.number,
                    versions: Versions::take(&mut beat.macs),
                    beat,
                };
                if !peer.is_newer(&state) {
                    return false;
                }
                self.receive_heartbeat(&message.node, state);
            }
        }

        if let Some(peer) = self.peers.get_mut(&message.node)
            && peer.is_returning
            && peer.has_current_holdings()
        {
            peer.is_returning = false;
            self.arrivals += 1;
            self.changes += 1;
        }
        self.end_settling(now);
        true
    }

    fn receive_heartbeat(&mut self, node: &str, state: PeerState) {
        let is_ready = self.is_ready(node);
        let Some(peer) = self.peers.get_mut(node) else {
            return;
        };
        let (was_alive, was_phase) = (peer.alive, peer.phase());
        let (former_report, was_listed) = (peer.report(), peer.is_listed());
        let before = peer.state.as_ref();
        let has_other_links = before.is_some_and(|h| h.beat.macs != state.beat.macs);
        let is_restarted = before.is_none_or(|h| h.incarnation != state.incarnation);

        peer.grace = match state.beat.phase {
            Phase::Active => None,
            Phase::Settling if was_alive && was_phase == Some(Phase::Active) => {
                Some(state.at + self.timing.interval * GRACE_INTERVALS)
            }
            Phase::Settling => peer.grace,
        };
        let is_emptied = peer.holdings.expect(state.versions.map(|versions| versions.own));
        peer.is_returning |= !was_alive;
        peer.alive = true;
        peer.state = Some(state);

        let is_changed = peer.phase() != was_phase
            || is_restarted
            || is_emptied
            || has_other_links
            || peer.report() != former_report
            || (!is_ready && peer.is_listed() != was_listed);
        self.changes += u64::from(!was_alive || is_changed);
        // A peer that has just started waits for this node.
        self.is_urgent |= is_restarted
            || !was_alive
            || (peer.phase() == Some(Phase::Settling) && was_phase != peer.phase());
        self.resolve_lists();
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        let mut peers = std::mem::take(&mut self.peers);
        for peer in peers.values_mut().filter(|p| p.alive) {
            if peer.state.as_ref().is_none_or(|state| self.expiry(state) <= now) {
                peer.alive = false;
                peer.grace = None;
                self.changes += 1;
            }
            if peer.grace.is_some_and(|until| until <= now) {
                peer.grace = None;
                self.changes += 1;
            }
        }
        self.peers = peers;
        self.end_settling(now);
    }

    /// When to call [`tick`](Self::tick) and [`messages`](Self::messages) again, unless a message arrives
    /// before.
    pub(crate) fn deadline(&self) -> Instant {
        let deaths = self
            .peers
            .values()
            .filter(|p| p.alive)
            .filter_map(|p| Some(self.expiry(p.state.as_ref()?)));
        let graces = self.peers.values().filter_map(|p| p.grace);
        let settled = (self.phase == Phase::Settling).then_some(self.settled_at());
        let earliest = deaths
            .chain(graces)
            .chain(settled)
            .fold(self.next_heartbeat, Instant::min);
        if self.is_urgent || (self.is_slow && !self.may_slow_down()) {
            earliest.min(self.last_heartbeat)
        } else {
            earliest
        }
    }

    pub(crate) fn messages(&mut self, now: Instant) -> Vec<(IpAddr, Message)> {
        let may_slow_down = self.may_slow_down();
        if self.is_slow && !may_slow_down {
            self.next_heartbeat = now;
        }
        let due = now >= self.next_heartbeat;
        if !due && !self.is_urgent {
            return Vec::new();
        }
        if due && may_slow_down {
            self.next_heartbeat = now + IDLE_INTERVAL;
        } else if due {
            // Not `now + interval`, so that one late heartbeat does not delay the others.
            self.next_heartbeat =
                (self.next_heartbeat + self.timing.interval).max(now + self.timing.interval / 2);
        }
        self.is_slow = may_slow_down && (due || self.is_slow);
        self.is_urgent = false;
        self.last_heartbeat = now;
        self.number += 1;

        let chunks = self.list.chunks();
        let is_lacking = self
            .peers
            .values()
            .any(|peer| peer.lacks_holdings(&self.holdings));
        let holdings = if is_lacking {
            self.holdings.chunks()
        } else {
            Vec::new()
        };
        let mut messages = Vec::new();
        for (name, peer) in &self.peers {
            let Some(address) = peer.address else { continue };
            let versions = Versions {
                own: self.holdings.version(),
                known: peer.holdings.complete.version(),
            };
            let beat = Heartbeat {
                phase: self.phase,
                list: self.list.version(),
                held: peer.list.as_ref().map_or(0, |l| l.version()),
                macs: [
                    &versions.macs()[..],
                    self.is_idle.then_some(IDLE_MARK).as_slice(),
                    &self.macs,
                ]
                .concat(),
                receiver: self.health.get(name).copied(),
            };
            messages.push((address, self.message(Body::Heartbeat(beat))));
            // A large list waits for the next regular heartbeat. By then, the peer may have computed the same
            // list itself.
            if peer.lacks(&self.list) && (due || chunks.len() == 1) {
                messages.extend(
                    self.next_chunks(&chunks)
                        .map(|c| (address, self.message(Body::Chunk(c)))),
                );
            }
            if peer.lacks_holdings(&self.holdings) {
                messages.extend(
                    self.next_chunks(&holdings)
                        .map(|c| (address, self.message(Body::Holdings(c)))),
                );
            }
        }
        messages
    }

    /// The chunks for one heartbeat. The starting chunk rotates, because it is unknown which ones were lost.
    fn next_chunks<T: Clone>(&self, chunks: &[T]) -> impl Iterator<Item = T> {
        let from = usize::try_from(self.number)
            .unwrap_or(0)
            .wrapping_mul(CHUNKS_PER_HEARTBEAT)
            % chunks.len().max(1);
        let next_chunks = chunks.iter().cycle().skip(from);
        next_chunks.take(CHUNKS_PER_HEARTBEAT.min(chunks.len())).cloned()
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

    fn settled_at(&self) -> Instant {
        self.settling_since + self.timing.interval * SETTLING_INTERVALS
    }

    fn end_settling(&mut self, now: Instant) {
        let is_heard = |peer: &Peer| {
            let is_recent = peer
                .state
                .as_ref()
                .is_some_and(|state| state.at >= self.settling_since);
            peer.alive && is_recent && peer.is_listed() && peer.has_current_holdings()
        };
        let all_heard = || self.peers.values().all(is_heard);
        if self.phase == Phase::Settling && (now >= self.settled_at() || all_heard()) {
            self.phase = Phase::Active;
            self.changed();
        }
    }

    /// Finds lists by their version, which is the same for equal lists. Most peers have the same list as this
    /// node or another peer, and need not send it.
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

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
