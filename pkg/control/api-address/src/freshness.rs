//! Distinguishes current heartbeats from replayed ones, without relying on clocks.
//!
//! Each heartbeat has a stamp, and echoes the stamps that its sender has received. A session is accepted once
//! it echoes a recent stamp of this server, which a replayed frame cannot do. Its numbers must then increase.
//! After a silence it must prove itself again, or else the heartbeats that this server has missed could be
//! replayed later.

use crate::heartbeat::{Stamp, Status};

/// The number of this server's heartbeats for which a stamp stays recent. It is not a duration, because a
/// suspended server must accept the heartbeats that were queued for it.
const RECENT_HEARTBEATS: u64 = 32;
/// Bounds the memory, and the echoes in a frame.
const SESSIONS_MAX: usize = 24;

#[derive(Debug)]
pub(crate) struct Freshness {
    /// The stamp of this server's last heartbeat.
    own: Stamp,
    /// Ordered from the least to the most recently accepted session.
    accepted: Vec<Session>,
    /// The stamps of unproven sessions, for the next heartbeat to echo.
    unproven: Vec<Stamp>,
}

#[derive(Debug)]
struct Session {
    latest: Stamp,
    /// The number of this server's last heartbeat when `latest` was accepted.
    accepted_at: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The next heartbeat of an accepted session.
    Continued,
    /// The session has just proved itself, and may be waiting for this server's proof.
    Proven,
    /// The sender must first receive a heartbeat of this server.
    Unproven,
    /// A replayed or reordered frame.
    Outdated,
}

impl Freshness {
    pub(crate) fn new(session: u64) -> Self {
        Self {
            own: Stamp { session, number: 0 },
            accepted: Vec::new(),
            unproven: Vec::new(),
        }
    }

    /// The stamp and the echoes for this server's next heartbeat.
    pub(crate) fn next(&mut self) -> (Stamp, Vec<Stamp>) {
        self.own.number += 1;

        let mut echoes = std::mem::take(&mut self.unproven);
        for session in &self.accepted {
            if self.is_recent(session.accepted_at) {
                echoes.push(session.latest);
            }
        }
        (self.own, echoes)
    }

    pub(crate) fn verify(&mut self, status: &Status) -> Verdict {
        let stamp = status.stamp;
        let known = self
            .accepted
            .iter()
            .find(|session| session.latest.session == stamp.session);
        if known.is_some_and(|session| stamp.number <= session.latest.number) {
            return Verdict::Outdated;
        }

        if known.is_some_and(|session| self.is_recent(session.accepted_at)) {
            self.accept(stamp);
            return Verdict::Continued;
        }

        let has_proof = status
            .echoes
            .iter()
            .any(|echo| echo.session == self.own.session && self.is_recent(echo.number));
        if has_proof {
            self.accept(stamp);
            return Verdict::Proven;
        }

        self.unproven.retain(|other| other.session != stamp.session);
        if self.unproven.len() == SESSIONS_MAX {
            self.unproven.remove(0);
        }
        self.unproven.push(stamp);
        Verdict::Unproven
    }

    fn accept(&mut self, stamp: Stamp) {
        self.accepted
            .retain(|session| session.latest.session != stamp.session);
        if self.accepted.len() == SESSIONS_MAX {
            self.accepted.remove(0);
        }
        self.accepted.push(Session {
            latest: stamp,
            accepted_at: self.own.number,
        });
    }

    fn is_recent(&self, number: u64) -> bool {
        self.own.number.saturating_sub(number) < RECENT_HEARTBEATS
    }
}
