//! The state of the paths to a peer, and when to try another endpoint.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use svcnet_model::wireguard::PublicKey;
use svcnet_netlink::wireguard::Peer;

use super::Channel;

/// Consecutive lost probes after which a channel counts as unresponsive. They are sent a second apart.
const MISSES_MAX: u32 = 3;
/// Probes per endpoint: WireGuard retries a handshake after 5 seconds.
const MISSES_PER_ENDPOINT: u32 = 6;
/// The miss counts at which a channel that has never received anything restarts: the peer may have learnt
/// this node's key just after the first handshake.
const EARLY_RESTARTS: [u32; 3] = [1, 3, 5];
/// WireGuard's `REJECT_AFTER_TIME`.
const SESSION_SECONDS: u32 = 180;
/// The misses after which a restart may discard a session that has not expired. A session outlasts an outage
/// of this many seconds: `REJECT_AFTER_TIME` less `REKEY_AFTER_TIME`.
const MISSES_WITH_SESSION: u32 = 60;
/// How long a node may take to announce its key.
const KEYLESS_SECONDS_MAX: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Unknown,
    Responsive,
    Unresponsive,
}

/// How packets reach a peer's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Unencrypted,
    Wireguard(Channel),
}

/// The next attempt at a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HandshakeAttempt {
    /// The endpoint to try; `None` keeps the current one.
    pub(super) endpoint: Option<SocketAddr>,
    /// Whether to remove the peer from the device first. That resets WireGuard's delay between handshakes,
    /// and the peer's last handshake timestamp.
    pub(super) restarts: bool,
}

/// One channel to a peer.
#[derive(Debug, Clone, Default)]
pub(super) struct ChannelState {
    /// The results of the last probes, the latest in the lowest bit; 1 for a miss.
    history: u64,
    probes: u32,
    misses: u32,
    has_replied: bool,
    is_waiting: bool,
    pub(super) round_trip: Option<Duration>,
    /// The path MTU, if smaller than the channel's MTU.
    pub(super) path_mtu: Option<u32>,
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) last_handshake: Option<SystemTime>,
    /// Seconds since the last handshake or restart. They are counted, because this node's clock may be
    /// stepped too.
    session_seconds: u32,
    received_bytes: u64,
    /// The number of misses at the last handshake.
    misses_at_handshake: u32,
    /// Whether authenticated packets have arrived since the last attempt.
    has_received: bool,
    candidates: Vec<SocketAddr>,
    /// The index of the candidate that was tried last.
    tried: usize,
    /// The number of misses at which the channel restarts. Set when the peer has restarted or its clock was
    /// stepped: it may be behind its last handshake, which WireGuard treats as a replay. A reply raises it.
    restart_at_misses: Option<u32>,
}

impl ChannelState {
    pub(super) fn health(&self) -> Health {
        if self.misses >= MISSES_MAX {
            Health::Unresponsive
        } else if self.has_replied {
            Health::Responsive
        } else {
            Health::Unknown
        }
    }

    /// Whether the last probe was answered.
    pub(super) fn is_stable(&self) -> bool {
        self.has_replied && self.misses == 0 && !self.is_waiting
    }

    /// Whether a channel that has never responded is still in its first pass over all endpoints, plus one
    /// retry of the first. Until then, a peer that is busy or learns this node's key late looks like a
    /// blocked port.
    pub(super) fn is_in_first_attempts(&self) -> bool {
        let passes = u32::try_from(self.candidates.len() + 1).unwrap_or(u32::MAX);
        !self.has_replied && self.misses < MISSES_PER_ENDPOINT.saturating_mul(passes)
    }

    /// Counts the last probe as lost, unless it was answered. Call once a second.
    pub(super) fn expire_probe(&mut self) {
        self.session_seconds = self.session_seconds.saturating_add(1);
        if self.is_waiting {
            self.is_waiting = false;
            self.misses = self.misses.saturating_add(1);
            self.record(1);
        }
    }

    pub(super) fn record_sent(&mut self) {
        self.is_waiting = true;
    }

    pub(super) fn record_reply(&mut self, round_trip: Duration) {
        // Do not count an outage towards the loss rate of the path that follows it.
        if self.health() != Health::Responsive {
            self.history = 0;
            self.probes = 0;
        }
        if self.is_waiting {
            self.is_waiting = false;
            self.record(0);
        }

        self.misses_at_handshake = 0;
        self.misses = 0;
        self.has_replied = true;
        self.round_trip = Some(round_trip);
        // The peer has a session, and may still use it after a short outage. A restart would discard it.
        self.restart_at_misses = self.restart_at_misses.and(Some(MISSES_WITH_SESSION));
    }

    fn record(&mut self, bit: u64) {
        self.history = (self.history << 1) | bit;
        self.probes = u64::BITS.min(self.probes + 1);
    }

    /// Clears the results of a channel that is no longer probed.
    pub(super) fn clear_results(&mut self) {
        self.misses_at_handshake = 0;
        self.misses = 0;
        self.has_replied = false;
        self.is_waiting = false;
    }

    pub(super) fn loss_percent(&self) -> Option<u32> {
        (100 * self.history.count_ones()).checked_div(self.probes)
    }

    pub(super) fn observe(&mut self, peer: &Peer) {
        self.has_received |= peer.received_bytes > self.received_bytes;
        self.received_bytes = peer.received_bytes;
        self.endpoint = peer.endpoint;
        if peer.last_handshake > self.last_handshake {
            self.misses_at_handshake = self.misses;
        }
        if peer.last_handshake.is_some() && peer.last_handshake != self.last_handshake {
            self.session_seconds = 0;
        }
        self.last_handshake = peer.last_handshake.or(self.last_handshake);
    }

    /// Whether a handshake has succeeded while probes were lost, within the lifetime of a session.
    pub(super) fn has_session(&self) -> bool {
        self.misses_at_handshake > 0 && self.misses < self.misses_at_handshake.saturating_add(SESSION_SECONDS)
    }

    pub(super) fn candidates(&self) -> &[SocketAddr] {
        &self.candidates
    }

    /// Sets the endpoints to try. Unless the channel is healthy, a new one is tried immediately.
    pub(super) fn set_candidates(&mut self, candidates: Vec<SocketAddr>) -> Option<HandshakeAttempt> {
        let previous = std::mem::replace(&mut self.candidates, candidates);
        let new = self
            .candidates
            .iter()
            .position(|endpoint| !previous.contains(endpoint))?;
        let is_failing =
            self.misses > 0 && (self.received_bytes == 0 || self.health() == Health::Unresponsive);
        let endpoint = self.candidates.get(new).copied();
        if !is_failing || endpoint == self.endpoint {
            return None;
        }

        self.tried = new;
        Some(self.attempt(endpoint, self.received_bytes == 0))
    }

    /// The next attempt after a lost probe, if any.
    pub(super) fn next_attempt(&mut self) -> Option<HandshakeAttempt> {
        let is_early = self.received_bytes == 0 && !self.has_replied && EARLY_RESTARTS.contains(&self.misses);
        let is_unresponsive = self.health() == Health::Unresponsive;
        let has_received = std::mem::take(&mut self.has_received);

        // Prefer the endpoint that packets arrive from over any candidate.
        if has_received && !is_early {
            return None;
        }
        let has_expired = is_unresponsive && self.session_seconds >= SESSION_SECONDS;
        let restarts = match self.restart_at_misses {
            Some(limit) => self.misses >= limit || has_expired,
            // A peer's timestamps can also fall without an announcement: in user space, a clock step reaches
            // them only with its next restart of the channel. An idle channel's session expires too, but a
            // restart would disturb its first handshake.
            None => has_expired && self.misses >= MISSES_WITH_SESSION,
        };
        if restarts {
            self.restart_at_misses = None;
            return Some(self.attempt(self.endpoint, true));
        }

        let is_due =
            self.misses == MISSES_MAX || self.misses % MISSES_PER_ENDPOINT == MISSES_PER_ENDPOINT - 1;
        let needs_attempt = is_early || (is_unresponsive && is_due);
        if !needs_attempt {
            return None;
        }

        let current = self
            .candidates
            .iter()
            .position(|endpoint| Some(*endpoint) == self.endpoint);
        // The first attempt repeats the best endpoint.
        let next = if self.misses == 1 {
            0
        } else {
            current.unwrap_or(self.tried) + 1
        };
        self.tried = next.checked_rem(self.candidates.len()).unwrap_or(0);
        let endpoint = self.candidates.get(self.tried).copied();
        Some(self.attempt(endpoint.or(self.endpoint), is_early))
    }

    fn attempt(&mut self, endpoint: Option<SocketAddr>, restarts: bool) -> HandshakeAttempt {
        self.endpoint = endpoint;
        if restarts {
            self.session_seconds = 0;
        }
        HandshakeAttempt { endpoint, restarts }
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct PeerState {
    /// Identifies the peer in probes.
    pub(super) id: u32,
    pub(super) direct: ChannelState,
    pub(super) relayed: ChannelState,
    /// The transport of the current route, which an earlier agent may have installed.
    pub(super) transport: Option<Transport>,
    /// The key that the peer last announced.
    pub(super) key: Option<PublicKey>,
    pub(super) keyless_seconds: u32,
    time: Option<i64>,
    /// How many seconds the peer's clock was last set back. Cleared when the peer responds again.
    pub(super) clock_rollback_seconds: Option<i64>,
}

impl PeerState {
    pub(super) fn new(id: u32, transport: Option<Transport>) -> Self {
        Self {
            id,
            transport,
            ..Self::default()
        }
    }

    pub(super) fn channel(&self, channel: Channel) -> &ChannelState {
        match channel {
            Channel::Relayed => &self.relayed,
            Channel::Direct | Channel::Vpn => &self.direct,
        }
    }

    pub(super) fn channel_mut(&mut self, channel: Channel) -> &mut ChannelState {
        match channel {
            Channel::Relayed => &mut self.relayed,
            Channel::Direct | Channel::Vpn => &mut self.direct,
        }
    }

    pub(super) fn is_key_overdue(&self) -> bool {
        self.keyless_seconds > KEYLESS_SECONDS_MAX
    }

    /// Whether any channel is responding.
    pub(super) fn is_responsive(&self) -> bool {
        self.direct.health() == Health::Responsive || self.relayed.health() == Health::Responsive
    }

    /// Records the time in the peer's announcement, which changes when its agent starts or its clock is
    /// stepped.
    pub(super) fn set_time(&mut self, time: i64) {
        let Some(previous) = self.time.replace(time) else {
            return;
        };
        if previous == time {
            return;
        }

        self.clock_rollback_seconds = if previous > time {
            Some(previous.saturating_sub(time))
        } else {
            None
        };
        self.direct.restart_at_misses = Some(MISSES_MAX);
        self.relayed.restart_at_misses = Some(MISSES_MAX);
    }
}
