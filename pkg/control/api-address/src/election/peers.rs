//! The state of the other servers, according to their latest heartbeats.

use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use super::TIMEOUT;
use crate::health::Fitness;
use crate::heartbeat::{Heartbeat, Role};

/// Bounds the memory under a flood of unsigned heartbeats.
const SERVERS_MAX: usize = 32;

#[derive(Debug, Clone)]
pub(super) struct Peer {
    pub(super) mac: Mac,
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) fitness: Fitness,
    pub(super) term: u64,
    pub(super) is_signed: bool,
    pub(super) last_seen: Instant,
    /// When the server first advertised this role.
    pub(super) since: Instant,
}

/// The known servers, ordered from the least to the most recently heard.
#[derive(Debug, Default)]
pub(super) struct Peers(Vec<Peer>);

impl Peer {
    pub(super) fn new(heartbeat: Heartbeat, now: Instant) -> Self {
        let (role, fitness, term) = match &heartbeat.status {
            Some(status) => (status.role, status.fitness, status.term),
            None if heartbeat.is_healthy => (Role::Holder, Fitness::Passing, heartbeat.term.into()),
            // An earlier release requests a successor by reporting itself as unhealthy. It keeps the address
            // until it receives a successor's heartbeat.
            None => (Role::Released(None), Fitness::Unfit, heartbeat.term.into()),
        };
        Self {
            mac: heartbeat.mac,
            name: heartbeat.name,
            role,
            fitness,
            term,
            is_signed: heartbeat.status.is_some(),
            last_seen: now,
            since: now,
        }
    }

    pub(super) fn has_address(&self) -> bool {
        self.role == Role::Holder || !self.is_signed
    }
}

impl Peers {
    pub(super) fn record(&mut self, mut peer: Peer) {
        if let Some(before) = self.get(peer.mac, TIMEOUT, peer.last_seen)
            && before.role == peer.role
        {
            peer.since = before.since;
        }

        self.0.retain(|other| other.mac != peer.mac);
        if self.0.len() == SERVERS_MAX {
            self.0.remove(0);
        }
        self.0.push(peer);
    }

    /// The servers that were heard within a period, the latest first.
    pub(super) fn seen_within(&self, period: Duration, now: Instant) -> impl Iterator<Item = &Peer> {
        self.0
            .iter()
            .rev()
            .filter(move |peer| now < peer.last_seen + period)
    }

    pub(super) fn get(&self, mac: Mac, period: Duration, now: Instant) -> Option<&Peer> {
        self.seen_within(period, now).find(|peer| peer.mac == mac)
    }

    /// The server that has given the address up, unless another one has taken it.
    pub(super) fn releasing(&self, now: Instant) -> Option<&Peer> {
        if self
            .seen_within(TIMEOUT, now)
            .any(|peer| peer.role == Role::Holder)
        {
            return None;
        }
        self.seen_within(TIMEOUT, now)
            .find(|peer| matches!(peer.role, Role::Released(_)))
    }

    /// The best standby, if it is fit enough.
    pub(super) fn successor(&self, fitness_min: Fitness, now: Instant) -> Option<Mac> {
        // One heartbeat may be lost.
        const SILENCE_MAX: Duration = Duration::from_secs(1);

        self.seen_within(SILENCE_MAX, now)
            .filter(|peer| peer.is_signed && peer.fitness >= fitness_min)
            .max_by_key(|peer| (peer.fitness, peer.mac))
            .map(|peer| peer.mac)
    }
}
