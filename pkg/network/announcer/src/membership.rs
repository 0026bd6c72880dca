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
//! Without LoadBalancer addresses nothing can fail over, and heartbeats are marked as idle. While a node and
//! all its live peers are idle, it sends heartbeats only every few seconds. The normal interval resumes as
//! soon as there is an address. Earlier releases are never idle.
//!
//! A stopping announcer sends a last heartbeat and no leave message. Its node still forwards client traffic,
//! and if it restarts within the timeout, as in an upgrade, no address moves and no connection breaks.
//!
//! An announcer that starts, or whose links come back, listens first (`Phase::Settling`): until it has heard
//! from every peer, or for two intervals. Live peers reply to its first heartbeat immediately. Without this
//! phase, it would briefly claim all addresses. Peers that considered it up wait until it has settled.

mod outgoing;
mod owners;
mod peer;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use self::peer::{Peer, PeerState};
use crate::config::DEFAULT_TIMEOUT;
use crate::election::Scores;
use crate::holdings::{Holdings, Versions};
use crate::message::{Body, CandidateList, Message, Phase, ReceiverHealth};
use crate::plan::Host;

/// The heartbeat interval and the minimum timeout among idle nodes.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(17);
/// Marks a heartbeat as idle. It is encoded as a link address that earlier releases ignore, with the "group"
/// and "locally administered" bits set.
const IDLE_MARK: Mac = *b"\x03idle\0";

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
    local_node: Box<str>,
    incarnation: u64,
    /// The sequence number of the last heartbeat.
    sequence: u64,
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
    /// Whether to send the next heartbeat immediately.
    is_urgent: bool,
    /// Whether this node knows of no LoadBalancer address.
    is_idle: bool,
    /// When this node stopped being idle. Idle peers get the usual timeout from then on.
    busy_since: Instant,
    /// Whether `next_heartbeat` is an idle interval after the last one.
    uses_idle_interval: bool,
    changes: u64,
    arrivals: u64,
    /// How long the peer that came up last had been silent, or the longest of those that were still returning
    /// then. `None` if one had never been up.
    last_silence: Option<Duration>,
}

impl Membership {
    pub(crate) fn new(local_node: &str, incarnation: u64, timing: Timing, now: Instant) -> Self {
        Self {
            local_node: local_node.into(),
            incarnation,
            sequence: 0,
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
            uses_idle_interval: false,
            changes: 0,
            arrivals: 0,
            last_silence: None,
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

    pub(crate) fn local_node(&self) -> &str {
        &self.local_node
    }

    pub(crate) fn is_settling(&self) -> bool {
        self.phase == Phase::Settling
    }

    pub(crate) fn peer_count(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn alive_count(&self) -> usize {
        self.alive().count()
    }

    pub(crate) fn has_dead_peers(&self) -> bool {
        self.alive_count() < self.peer_count()
    }

    /// Whether the current holdings of a peer are unknown, although it was still up at about this time.
    pub(crate) fn awaits_peer_since(&self, time: Instant) -> bool {
        self.peers
            .values()
            .filter(|peer| !peer.alive || peer.is_returning)
            .filter_map(|peer| peer.state.as_ref())
            .any(|state| self.was_up_at(state, time))
    }

    fn was_up_at(&self, state: &PeerState, time: Instant) -> bool {
        // The peers behind one partition expire one after another.
        self.expiry(state) + self.timing.timeout >= time
    }

    /// The longest silence among the peer that came up last, and those that are down but were up at about
    /// `since`, or else ever. `None` if the former had never been up.
    pub(crate) fn longest_silence(&self, now: Instant, since: Option<Instant>) -> Option<Duration> {
        let longest = self
            .peers
            .values()
            .filter(|peer| !peer.alive)
            .filter_map(|peer| peer.state.as_ref())
            .filter(|state| since.is_none_or(|time| self.was_up_at(state, time)))
            .map(|state| now.saturating_duration_since(state.at))
            .fold(self.last_silence?, Duration::max);
        Some(longest)
    }

    pub(crate) fn alive(&self) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(|(_, p)| p.alive)
            .map(|(name, _)| &**name)
    }

    /// Whether this node and the peers that are up are more than half of all nodes.
    pub(crate) fn has_majority(&self) -> bool {
        (self.alive_count() + 1) * 2 > self.peer_count() + 1
    }

    /// Whether the API reports the peer as ready, or does not report its state.
    fn is_ready(&self, peer: &str) -> bool {
        self.health.get(peer).is_none_or(|health| health.is_ready)
    }

    /// The newest state of this node's Node that live peers have.
    pub(crate) fn own_health(&self) -> Option<ReceiverHealth> {
        self.peers
            .values()
            .filter(|peer| peer.alive)
            .filter_map(Peer::reported_health)
            .max_by_key(|health| health.revision)
    }

    /// The host with a link of this MAC address.
    pub(crate) fn host_with(&self, mac: Mac) -> Host {
        let owner = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.has_mac(mac))
            .max_by_key(|(_, peer)| peer.alive);
        match owner {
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

        if !before.is_empty() {
            self.changes += 1;
        }
    }

    /// Sets the addresses that this node is a candidate for.
    pub(crate) fn set_candidacies(&mut self, list: CandidateList) {
        if *self.list != list {
            self.list = Arc::new(list);
            self.resolve_lists();
            self.mark_changed();
        }
    }

    pub(crate) fn set_holdings(&mut self, holdings: Holdings) {
        if self.holdings != holdings {
            self.holdings = holdings;
            self.mark_changed();
        }
    }

    pub(crate) fn set_scores(&mut self, scores: BTreeMap<IpAddr, Scores>) {
        if self.scores != scores {
            self.scores = scores;
            self.changes += 1;
        }
    }

    /// Sets the health of the peers according to the API, which is forwarded to them.
    pub(crate) fn set_health(&mut self, health: BTreeMap<Box<str>, ReceiverHealth>) {
        if self.health != health {
            self.health = health;
            self.mark_changed();
        }
    }

    pub(crate) fn set_idle(&mut self, now: Instant, is_idle: bool) {
        if self.is_idle != is_idle {
            self.is_idle = is_idle;
            self.busy_since = now;
            self.is_urgent = true;
        }
    }

    /// Whether no live peer expects frequent heartbeats.
    fn can_use_idle_interval(&self) -> bool {
        self.is_idle
            && self.phase == Phase::Active
            && self
                .peers
                .values()
                .filter(|peer| peer.alive)
                .all(|peer| peer.state.as_ref().is_some_and(|state| state.is_idle))
    }

    /// The time at which a peer counts as down, unless another heartbeat arrives.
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
    pub(crate) fn start_settling(&mut self, now: Instant) {
        self.phase = Phase::Settling;
        self.settling_since = now;
        self.mark_changed();
    }

    /// Returns to the settling phase if this process has sent no heartbeat for so long that peers may have
    /// replaced it. Their timeout may be shorter than this node's. Returns whether the process has stalled.
    pub(crate) fn resettle_after_stall(&mut self, now: Instant) -> bool {
        let limit = self
            .timing
            .timeout
            .min(DEFAULT_TIMEOUT)
            .max(self.timing.interval * 2);
        let has_stalled =
            !self.peers.is_empty() && !self.can_use_idle_interval() && now >= self.last_heartbeat + limit;

        if has_stalled {
            self.last_heartbeat = now;
            self.start_settling(now);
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
            Body::Chunk(chunk) => {
                if peer.add_chunk(chunk) {
                    self.changes += 1;
                }
            }

            Body::Holdings(chunk) => {
                let is_expected = peer
                    .versions()
                    .is_some_and(|versions| versions.own == chunk.version);
                if is_expected && peer.holdings.add(chunk) {
                    self.changes += 1;
                }
            }

            Body::Heartbeat(mut heartbeat) => {
                let is_idle = heartbeat.macs.contains(&IDLE_MARK);
                heartbeat.macs.retain(|mac| *mac != IDLE_MARK);

                let state = PeerState {
                    at: now,
                    is_idle,
                    incarnation: message.incarnation,
                    sequence: message.sequence,
                    versions: Versions::take(&mut heartbeat.macs),
                    heartbeat,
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
        if let Some(peer) = self.peers.get(node).filter(|peer| !peer.alive) {
            let before = peer.state.as_ref();
            let silence = before.map(|before| state.at.saturating_duration_since(before.at));
            let is_first = !self.peers.values().any(|peer| peer.alive && peer.is_returning);
            self.last_silence = if is_first {
                silence
            } else {
                silence
                    .zip(self.last_silence)
                    .map(|(own, others)| own.max(others))
            };
        }

        let is_ready = self.is_ready(node);
        let Some(peer) = self.peers.get_mut(node) else {
            return;
        };

        let was_alive = peer.alive;
        let previous_phase = peer.phase();
        let had_current_list = peer.has_current_list();
        let previous_report = peer.reported_health();
        let before = peer.state.as_ref();
        let has_other_links = before.is_some_and(|before| before.heartbeat.macs != state.heartbeat.macs);
        let is_restarted = before.is_none_or(|before| before.incarnation != state.incarnation);

        peer.grace = match state.heartbeat.phase {
            Phase::Active => None,
            Phase::Settling if was_alive && previous_phase == Some(Phase::Active) => {
                Some(state.at + self.timing.interval * GRACE_INTERVALS)
            }
            Phase::Settling => peer.grace,
        };

        let is_cleared = peer
            .holdings
            .observe_version(state.versions.map(|versions| versions.own));

        peer.is_returning |= !was_alive;
        peer.alive = true;
        peer.state = Some(state);

        let is_changed = peer.phase() != previous_phase
            || is_restarted
            || is_cleared
            || has_other_links
            || peer.reported_health() != previous_report
            || (!is_ready && peer.has_current_list() != had_current_list);
        if !was_alive || is_changed {
            self.changes += 1;
        }

        // A peer that has just started waits for this node.
        self.is_urgent |= is_restarted
            || !was_alive
            || (peer.phase() == Some(Phase::Settling) && previous_phase != peer.phase());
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
        let expiries = self
            .peers
            .values()
            .filter(|p| p.alive)
            .filter_map(|p| Some(self.expiry(p.state.as_ref()?)));
        let grace_deadlines = self.peers.values().filter_map(|p| p.grace);

        let mut earliest = expiries
            .chain(grace_deadlines)
            .fold(self.next_heartbeat, Instant::min);
        if self.phase == Phase::Settling {
            earliest = earliest.min(self.settled_at());
        }

        if self.is_urgent || (self.uses_idle_interval && !self.can_use_idle_interval()) {
            earliest.min(self.last_heartbeat)
        } else {
            earliest
        }
    }

    fn mark_changed(&mut self) {
        self.changes += 1;
        self.is_urgent = true;
    }

    fn settled_at(&self) -> Instant {
        self.settling_since + self.timing.interval * SETTLING_INTERVALS
    }

    fn end_settling(&mut self, now: Instant) {
        if self.phase == Phase::Settling && (now >= self.settled_at() || self.knows_all_peers()) {
            self.phase = Phase::Active;
            self.mark_changed();
        }
    }

    /// Whether every peer has reported its complete state since settling began.
    fn knows_all_peers(&self) -> bool {
        self.peers.values().all(|peer| {
            let is_recent = peer
                .state
                .as_ref()
                .is_some_and(|state| state.at >= self.settling_since);
            peer.alive && is_recent && peer.has_current_list() && peer.has_current_holdings()
        })
    }

    /// Finds lists by their version, which is the same for equal lists. Most peers have the same list as this
    /// node or another peer, and need not send it.
    fn resolve_lists(&mut self) {
        let missing: Vec<(Box<str>, u64)> = self
            .peers
            .iter()
            .filter(|(_, p)| !p.has_current_list())
            .filter_map(|(name, p)| Some((name.clone(), p.state.as_ref()?.heartbeat.list)))
            .collect();

        for (name, version) in missing {
            let found = std::iter::once(&self.list)
                .chain(self.peers.values().filter_map(|peer| peer.list.as_ref()))
                .find(|list| list.version() == version)
                .cloned();
            if let Some(list) = found
                && let Some(peer) = self.peers.get_mut(&name)
            {
                peer.list = Some(list);
                self.changes += 1;
            }
        }
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
