//! Decides whether this server holds the address. It does no I/O: the caller passes the time and the frames.
//!
//! All servers send heartbeats. Each move resets the clients' connections, so there are only two causes:
//!
//! - The holder releases the address and names a successor: when it stops, or when its API has failed while
//!   that of a standby works.
//! - The holder falls silent. Standbys then declare themselves candidates, and the best one claims the
//!   address. A standby that is isolated or suspended hears no heartbeats either. It therefore becomes a
//!   candidate only after its API, which needs etcd, has passed a check during the silence.
//!
//! If two servers hold the address, as after a partition, the better one keeps it
//! ([`Election::is_outranked`]).
//!
//! Earlier releases do not sign their heartbeats. Unsigned heartbeats are accepted only while the cluster has
//! such a server. Otherwise the holder advertises itself as healthy and with a higher term, so that an
//! unknown server of an earlier release yields.

mod peers;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use self::peers::{Peer, Peers};
use crate::freshness::{Freshness, Verdict};
use crate::health::{Check, Fitness, Health};
use crate::heartbeat::{Heartbeat, Role, Status};
use crate::tenure::Tenure;

pub(crate) const INTERVAL: Duration = Duration::from_millis(400);
/// The interval of heartbeats during a move, and the minimum for replies.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How long a server may be silent before it counts as gone. This tolerates three lost heartbeats.
const TIMEOUT: Duration = Duration::from_millis(1700);
/// How long a candidate waits for the holder or a better candidate. It is part of [`TIMEOUT`].
const CANDIDACY: Duration = Duration::from_millis(100);
/// How long a failed holder gives its connections to close before it releases the address.
const DISCONNECT_TIME: Duration = Duration::from_millis(100);
/// How long a server listens after an event that may mark the end of its own isolation.
const HOLD_DOWN_TIME: Duration = INTERVAL.saturating_mul(2);
/// A longer gap between two steps means that the process was suspended.
const STEP_GAP_MAX: Duration = Duration::from_secs(1);
/// A shorter loss of the carrier does not move the address.
const LINK_DOWN_TIMEOUT: Duration = INTERVAL.saturating_mul(3);
/// How long a former holder's kernel may still answer for the address. The new holder repeats its
/// announcements for that long, and the replies do not count as those of another device.
const LINGER: Duration = Duration::from_secs(6);
/// The interval of later announcements. They repair neighbour caches that an undetected rival has
/// overwritten.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The kernel removes the address this long after its last renewal, also if this process hangs or was killed.
const LIFETIME: Duration = Duration::from_secs(3);
/// The lifetime while no other server could take over. It outlasts a lack of CPU time or memory.
const LIFETIME_WITHOUT_PEERS: Duration = Duration::from_secs(30);
/// How long all other servers must be silent before this server assumes that it has no peers.
const PEER_EXPIRY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) address: IpAddr,
    pub(crate) name: String,
    pub(crate) mac: Mac,
    /// A random number.
    pub(crate) session: u64,
}

#[derive(Debug)]
pub(crate) struct Election {
    identity: Identity,
    pub(crate) tenure: Tenure,
    role: Role,
    role_since: Instant,
    /// The highest term of a holder so far.
    term: u64,
    /// Whether no other server has held the address since this one did.
    is_last_holder: bool,
    is_leaving: bool,
    has_earlier_release: bool,
    /// The term in the last unsigned heartbeat that was ignored.
    ignored_term: Option<u32>,

    health: Health,
    /// The first successful check since the holder fell silent, or else the latest one.
    passed_check: Option<PassedCheck>,
    link_down_since: Option<Instant>,
    /// When this holder began to close its connections.
    yielding_since: Option<Instant>,

    freshness: Freshness,
    peers: Peers,
    conflict: Option<Conflict>,
    /// When the address was last known to be in use.
    last_claim: Instant,
    /// Until this time the server only listens, because its view of the other servers may be outdated.
    hold_down_until: Instant,

    last_step: Instant,
    last_frames: Instant,
    next_frames: Instant,
    announces_until: Instant,
    next_refresh: Instant,
}

/// Another device that answers for the address.
#[derive(Debug, Clone, Copy)]
struct Conflict {
    mac: Mac,
    last_seen: Instant,
}

/// A successful health check.
#[derive(Debug, Clone, Copy)]
struct PassedCheck {
    started_at: Instant,
    finished_at: Instant,
}

/// The actions that the caller must take after it has added or removed the address.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) heartbeat: Option<Heartbeat>,
    /// Whether to update the neighbours' caches.
    pub(crate) announce: bool,
    /// Whether to test if another device has the address.
    pub(crate) probe: bool,
    /// Whether to close the clients' connections, because the address is about to move.
    pub(crate) disconnect: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    Holder,
    /// The name of the holder.
    Standby(String),
    /// No server holds the address yet.
    Vacant,
    LinkDown,
    /// Another cluster had the address first.
    Foreign,
}

/// Inputs.
impl Election {
    pub(crate) fn new(identity: Identity, now: Instant) -> Self {
        Self {
            freshness: Freshness::new(identity.session),
            identity,
            tenure: Tenure::Unknown,
            role: Role::Standby,
            role_since: now,
            term: 0,
            is_last_holder: false,
            is_leaving: false,
            has_earlier_release: false,
            ignored_term: None,
            health: Health::default(),
            passed_check: None,
            link_down_since: None,
            yielding_since: None,
            peers: Peers::default(),
            conflict: None,
            last_claim: now,
            hold_down_until: now,
            last_step: now,
            last_frames: now,
            next_frames: now,
            announces_until: now,
            next_refresh: now,
        }
    }

    pub(crate) fn record_check(&mut self, check: Check, now: Instant) {
        self.health.record(check, now);
        if !check.has_passed {
            self.passed_check = None;
        } else if self.passed_check_during_silence().is_none() {
            self.passed_check = Some(PassedCheck {
                started_at: check.started_at,
                finished_at: now,
            });
        }
    }

    /// Sets whether the cluster has a server that does not sign its heartbeats.
    pub(crate) fn set_earlier_release(&mut self, is_present: bool) {
        self.has_earlier_release = is_present;
    }

    pub(crate) fn set_carrier(&mut self, has_carrier: bool, now: Instant) {
        if !has_carrier {
            self.link_down_since.get_or_insert(now);
        } else if self.link_down_since.is_some() {
            self.link_down_since = None;
            // Heartbeats could not arrive while the link was down, so the timeout starts again.
            self.last_claim = now;
            self.announces_until = now + LINGER;
            self.expedite_heartbeat();
        }
    }

    /// Stops this server from taking the address. A holder keeps it until [`resign`](Self::resign).
    pub(crate) fn leave(&mut self) {
        self.is_leaving = true;
        self.expedite_heartbeat();
    }

    pub(crate) fn resign(&mut self, now: Instant) {
        self.leave();
        if self.is_holder() {
            self.release(self.peers.successor(Fitness::Passing, now), now);
        }
    }

    pub(crate) fn receive(&mut self, heartbeat: Heartbeat, now: Instant) {
        if heartbeat.address != self.identity.address || heartbeat.mac == self.identity.mac {
            return;
        }
        if !self.admit(&heartbeat, now) {
            return;
        }

        let peer = Peer::new(heartbeat, now);
        if peer.term > 0 {
            self.tenure = Tenure::Own;
        }
        // A rival, or a server that was behind a partition, may have announced its own link-layer address.
        if peer.has_address() || self.peers.get(peer.mac, TIMEOUT, now).is_none() {
            self.announces_until = now + LINGER;
        }
        if self.is_holder() && peer.has_address() && self.is_outranked(&peer, now) {
            // An earlier release corrects the neighbours' caches only if it hears a rival.
            let role = if peer.is_signed {
                Role::Standby
            } else {
                Role::Released(None)
            };
            self.set_role(role, now);
        }

        if !self.is_holder() {
            self.follow(&peer, now);
        } else if peer.role != Role::Standby {
            self.expedite_heartbeat();
        }
        if self.conflict.is_some_and(|conflict| conflict.mac == peer.mac) {
            self.conflict = None;
        }
        self.peers.record(peer);
    }

    /// Records a heartbeat of another cluster that has held the address.
    pub(crate) fn observe_foreign(&mut self) {
        if self.tenure == Tenure::Unknown {
            self.tenure = Tenure::Foreign;
        }
    }

    /// Records an ARP packet or neighbour advertisement in which a host claims the address.
    pub(crate) fn observe_claim(&mut self, mac: Mac, now: Instant) {
        if mac != self.identity.mac && self.peers.get(mac, LINGER, now).is_none() {
            self.conflict = Some(Conflict { mac, last_seen: now });
            self.last_claim = now;
        }
    }

    /// Returns whether to accept a heartbeat.
    fn admit(&mut self, heartbeat: &Heartbeat, now: Instant) -> bool {
        if let Some(status) = &heartbeat.status {
            let verdict = self.freshness.verify(status);
            if matches!(verdict, Verdict::Proven | Verdict::Unproven) {
                self.expedite_heartbeat();
            }
            return matches!(verdict, Verdict::Proven | Verdict::Continued);
        }

        // A holder that stops or loses etcd leaves the list of servers while it requests a successor. A
        // server that has started since then knows that holder only as the device that answers for the
        // address.
        let sender = self.peers.get(heartbeat.mac, TIMEOUT, now);
        let is_known =
            sender.is_some_and(|peer| !peer.is_signed) || self.conflicting_mac(now) == Some(heartbeat.mac);
        let is_departing = is_known && !heartbeat.is_healthy;
        if self.has_earlier_release || (is_departing && !self.is_holder()) {
            return true;
        }

        self.ignored_term = Some(heartbeat.term);
        self.announces_until = now + LINGER;
        false
    }

    /// Returns whether this holder must yield to `rival`. Both must reach the same result, so this server
    /// compares the term that the rival sees in its heartbeats.
    fn is_outranked(&self, rival: &Peer, now: Instant) -> bool {
        let term = if rival.is_signed {
            self.term
        } else {
            self.unsigned_term().into()
        };
        let own = (!self.health.has_failed(now), term, self.identity.mac);
        (rival.fitness != Fitness::Unfit, rival.term, rival.mac) > own
    }

    /// Updates the state of a server that is not the holder from a peer's heartbeat.
    fn follow(&mut self, peer: &Peer, now: Instant) {
        if matches!(peer.role, Role::Holder | Role::Released(_)) {
            self.term = self.term.max(peer.term);
        }
        if !peer.has_address() {
            return;
        }

        self.is_last_holder = false;
        if peer.role == Role::Holder {
            self.last_claim = now;
        }
        let becomes_standby = match self.role {
            Role::Released(_) => peer.is_signed || now >= self.role_since + INTERVAL,
            _ => peer.role == Role::Holder,
        };
        if becomes_standby {
            self.set_role(Role::Standby, now);
        }
    }
}

/// Decisions.
impl Election {
    pub(crate) fn step(&mut self, now: Instant) -> Step {
        if now > self.last_step + STEP_GAP_MAX {
            self.hold_down_until = now + HOLD_DOWN_TIME;
            self.passed_check = None;
        }
        self.last_step = now;

        let was_yielding = self.yielding_since.is_some();
        if self.is_holder() {
            self.step_holder(now);
        } else {
            self.step_standby(now);
        }

        let mut step = self.due_frames(now);
        step.disconnect = !was_yielding && self.yielding_since.is_some();
        step
    }

    /// When to call [`step`](Self::step) at the latest.
    pub(crate) fn deadline(&self) -> Instant {
        match self.candidacy_at(self.last_step) {
            Some(at) if at > self.last_step => at.min(self.next_frames),
            _ => self.next_frames,
        }
    }

    fn step_holder(&mut self, now: Instant) {
        if self.is_link_down(now) {
            self.set_role(Role::Standby, now);
            return;
        }

        let must_yield = self.health.has_failed(now) && now >= self.hold_down_until;
        match self.peers.successor(Fitness::Stable, now) {
            Some(successor) if must_yield => {
                self.expedite_heartbeat();
                let yielding_since = *self.yielding_since.get_or_insert(now);
                if now >= yielding_since + DISCONNECT_TIME {
                    self.release(Some(successor), now);
                }
            }
            _ => self.yielding_since = None,
        }
    }

    fn step_standby(&mut self, now: Instant) {
        if self.candidacy_at(now).is_none_or(|at| now < at) {
            if self.role == Role::Candidate {
                self.set_role(Role::Standby, now);
            }
            return;
        }

        self.set_role(Role::Candidate, now);
        let own = (self.fitness(now), self.identity.mac);
        let is_best = !self
            .peers
            .seen_within(INTERVAL, now)
            .any(|peer| peer.role == Role::Candidate && (peer.fitness, peer.mac) > own);
        let releasing = self.peers.releasing(now);
        let is_successor = releasing.is_some_and(|peer| peer.role == Role::Released(Some(self.identity.mac)));
        if is_successor || (is_best && now >= self.role_since + CANDIDACY) {
            self.claim(now);
        }
    }

    /// When this server becomes a candidate, unless it hears a holder.
    fn candidacy_at(&self, now: Instant) -> Option<Instant> {
        let is_barred = self.is_leaving || self.tenure == Tenure::Foreign;
        if self.is_holder() || is_barred || self.link_down_since.is_some() {
            return None;
        }

        let is_fit = self.fitness(now) != Fitness::Unfit;
        let silent_at = self.last_claim + (TIMEOUT - CANDIDACY);
        let at = match self.peers.releasing(now) {
            // A server that hears the request is not isolated. A named successor goes first.
            Some(peer) if is_fit => match peer.role {
                Role::Released(Some(mac)) if mac != self.identity.mac => peer.since + INTERVAL,
                _ => peer.since,
            },
            // No server has taken over, and a failed API is better than none: it still serves watches.
            _ if self.is_last_holder => silent_at,
            _ if is_fit => {
                let check = self.passed_check_during_silence()?;
                silent_at.max(check.finished_at + (HOLD_DOWN_TIME - CANDIDACY))
            }
            _ => return None,
        };
        Some(at.max(self.hold_down_until))
    }

    fn passed_check_during_silence(&self) -> Option<PassedCheck> {
        let heartbeat_due = self.last_claim + INTERVAL;
        self.passed_check
            .filter(|passed_check| passed_check.started_at >= heartbeat_due)
    }

    fn claim(&mut self, now: Instant) {
        // A server that takes the address back must lose to a successor that it has not heard yet.
        if !self.is_last_holder {
            self.term = self.term.saturating_add(1);
        }
        self.is_last_holder = true;
        self.tenure = Tenure::Own;
        self.announces_until = now + LINGER;
        self.set_role(Role::Holder, now);
    }

    fn release(&mut self, successor: Option<Mac>, now: Instant) {
        self.last_claim = now;
        self.set_role(Role::Released(successor), now);
    }

    fn set_role(&mut self, role: Role, now: Instant) {
        if self.role != role {
            self.role = role;
            self.role_since = now;
            self.yielding_since = None;
            self.next_frames = now;
        }
    }

    /// Sends the next heartbeat early.
    fn expedite_heartbeat(&mut self) {
        self.next_frames = self.next_frames.min(self.last_frames + INTERVAL_MIN);
    }
}

/// Outputs.
impl Election {
    pub(crate) fn is_holder(&self) -> bool {
        self.role == Role::Holder
    }

    /// Whether this server has named a successor, and has not heard from it yet.
    pub(crate) fn awaits_successor(&self) -> bool {
        matches!(self.role, Role::Released(Some(_)))
    }

    /// For how long the kernel must keep the address without a renewal. `None` if it must not have it.
    pub(crate) fn lifetime(&self, now: Instant) -> Option<Duration> {
        if !self.is_holder() {
            return None;
        }

        let has_peers = self.has_earlier_release || self.peers.seen_within(PEER_EXPIRY, now).next().is_some();
        if has_peers || self.is_leaving {
            Some(LIFETIME)
        } else {
            Some(LIFETIME_WITHOUT_PEERS)
        }
    }

    pub(crate) fn state(&self, now: Instant) -> State {
        if self.is_holder() {
            return State::Holder;
        }
        if self.is_link_down(now) {
            return State::LinkDown;
        }

        match self
            .peers
            .seen_within(TIMEOUT, now)
            .find(|peer| peer.has_address())
        {
            Some(holder) => State::Standby(holder.name.clone()),
            None if self.tenure == Tenure::Foreign => State::Foreign,
            None => State::Vacant,
        }
    }

    /// Another device that has recently answered for the address.
    pub(crate) fn conflicting_mac(&self, now: Instant) -> Option<Mac> {
        self.conflict
            .filter(|conflict| now < conflict.last_seen + TIMEOUT)
            .map(|conflict| conflict.mac)
    }

    fn due_frames(&mut self, now: Instant) -> Step {
        if now < self.next_frames {
            return Step::default();
        }

        let is_moving = match self.role {
            Role::Candidate => true,
            Role::Released(_) => now < self.role_since + TIMEOUT,
            Role::Holder | Role::Standby => self.yielding_since.is_some(),
        };
        self.last_frames = now;
        self.next_frames = now + if is_moving { INTERVAL_MIN } else { INTERVAL };

        let is_due = now < self.announces_until || now >= self.next_refresh;
        let announce = self.is_holder() && is_due && now >= self.hold_down_until;
        if announce {
            self.next_refresh = now + REFRESH_INTERVAL;
        }

        Step {
            heartbeat: Some(self.heartbeat(now)),
            announce,
            probe: self.state(now) == State::Vacant,
            disconnect: false,
        }
    }

    fn heartbeat(&mut self, now: Instant) -> Heartbeat {
        let fitness = self.fitness(now);
        let (stamp, echoes) = self.freshness.next();
        Heartbeat {
            mac: self.identity.mac,
            address: self.identity.address,
            term: self.unsigned_term(),
            // This server would not hear a successor of an earlier release that it does not know about.
            is_healthy: self.is_holder() && (fitness != Fitness::Unfit || !self.has_earlier_release),
            name: self.identity.name.clone(),
            status: Some(Status {
                role: self.role,
                fitness,
                term: self.term,
                stamp,
                echoes,
            }),
        }
    }

    /// The term that earlier releases see.
    fn unsigned_term(&self) -> u32 {
        let term = u32::try_from(self.term).unwrap_or(u32::MAX);
        match self.ignored_term {
            Some(ignored) if !self.has_earlier_release => term.max(ignored.saturating_add(1)),
            _ => term,
        }
    }

    fn fitness(&self, now: Instant) -> Fitness {
        match self.role {
            Role::Holder if self.health.has_failed(now) => Fitness::Unfit,
            Role::Holder => Fitness::Passing,
            _ if self.is_leaving => Fitness::Unfit,
            _ => self.health.fitness(now),
        }
    }

    fn is_link_down(&self, now: Instant) -> bool {
        self.link_down_since
            .is_some_and(|since| now >= since + LINK_DOWN_TIMEOUT)
    }
}
