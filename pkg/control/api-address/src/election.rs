//! Decides whether this server holds the address. Pure: the caller passes the time and the frames.
//!
//! Only the holder sends heartbeats. A standby whose API works claims the address when they stop, or when
//! they report a failed API. If two servers claim it, the better one keeps it ([`rank`]). A recovered server
//! does not take the address back, because each move resets the clients' connections.
//!
//! A standby that is isolated or suspended hears no heartbeats either. It therefore claims the address only
//! after its API, which needs etcd, has passed a check during the silence.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use svcnet_netlink::packet::Mac;

use crate::heartbeat::Heartbeat;

pub(crate) const INTERVAL: Duration = Duration::from_millis(400);
/// Three heartbeats may be lost.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(1700);
/// How long a standby listens after its first successful check, which may mark the end of its own isolation.
const LISTEN_TIME: Duration = INTERVAL.saturating_mul(2);
/// How long a former holder's kernel may still answer for the address. The new holder repeats its
/// announcements for that long, and the replies do not count as those of another device.
const LINGER: Duration = Duration::from_secs(6);
/// Bounds the memory under a flood of heartbeats.
const SERVERS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Election {
    /// This server's heartbeat. Its term is the highest one seen.
    own: Heartbeat,
    is_holder: bool,
    /// Recent holders, and when each was last heard, oldest first.
    others: Vec<(Heartbeat, Instant)>,
    /// A device that answers for the address, and when it last did.
    foreign: Option<(Mac, Instant)>,
    /// The first successful check of the API since the holder fell silent, or else the latest one.
    check: Option<Check>,
    started: Instant,
    announces_until: Instant,
    next_frames: Instant,
}

/// The result of the last check of this server's API.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Readiness {
    Passed { begun: Instant },
    Failed,
}

#[derive(Debug, Clone, Copy)]
struct Check {
    begun: Instant,
    passed: Instant,
}

/// The frames to send.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) heartbeat: Option<Heartbeat>,
    /// Whether to update the neighbours' caches.
    pub(crate) announce: bool,
    /// Whether to test if another device has the address.
    pub(crate) probe: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    Holder,
    /// The name of the holder.
    Standby(String),
    /// No server holds the address yet.
    Vacant,
}

/// If two servers hold the address, the one with the higher rank keeps it.
fn rank(heartbeat: &Heartbeat) -> (bool, u32, Mac) {
    (heartbeat.is_healthy, heartbeat.term, heartbeat.mac)
}

impl Election {
    pub(crate) fn new(address: IpAddr, (name, mac): (&str, Mac), now: Instant) -> Self {
        Self {
            own: Heartbeat {
                mac,
                address,
                term: 0,
                is_healthy: false,
                name: name.to_string(),
            },
            is_holder: false,
            others: Vec::new(),
            foreign: None,
            check: None,
            started: now,
            announces_until: now,
            next_frames: now,
        }
    }

    pub(crate) fn is_holder(&self) -> bool {
        self.is_holder
    }

    pub(crate) fn state(&self, now: Instant) -> State {
        match self.others.last() {
            _ if self.is_holder => State::Holder,
            Some((holder, heard)) if now < *heard + TIMEOUT => State::Standby(holder.name.clone()),
            _ => State::Vacant,
        }
    }

    /// Another device that has recently answered for the address.
    pub(crate) fn foreign(&self, now: Instant) -> Option<Mac> {
        self.foreign
            .filter(|(_, heard)| now < *heard + TIMEOUT)
            .map(|(mac, _)| mac)
    }

    pub(crate) fn set_health(&mut self, readiness: Readiness, now: Instant) {
        match readiness {
            Readiness::Passed { .. } if self.check_during_silence().is_some() => {}
            Readiness::Passed { begun } => self.check = Some(Check { begun, passed: now }),
            Readiness::Failed => self.check = None,
        }

        let is_healthy = self.check.is_some();
        if std::mem::replace(&mut self.own.is_healthy, is_healthy) != is_healthy {
            self.next_frames = now;
        }
    }

    pub(crate) fn receive(&mut self, heartbeat: Heartbeat, now: Instant) {
        if heartbeat.address != self.own.address || heartbeat.mac == self.own.mac {
            return;
        }
        if self.is_holder && rank(&heartbeat) > rank(&self.own) {
            self.is_holder = false;
        } else if self.is_holder {
            // Clients may have learned the other server's link-layer address.
            self.announces_until = now + LINGER;
        }
        if !self.is_holder {
            self.own.term = self.own.term.max(heartbeat.term);
        }

        self.foreign = self.foreign.filter(|(mac, _)| *mac != heartbeat.mac);
        self.others.retain(|(other, _)| other.mac != heartbeat.mac);
        if self.others.len() == SERVERS_MAX {
            self.others.remove(0);
        }
        self.others.push((heartbeat, now));
    }

    /// Records an ARP packet or neighbour advertisement in which a host claims the address.
    pub(crate) fn claimed_by(&mut self, mac: Mac, now: Instant) {
        let is_server = self
            .others
            .iter()
            .any(|(other, heard)| other.mac == mac && now < *heard + LINGER);
        if !is_server && mac != self.own.mac {
            self.foreign = Some((mac, now));
        }
    }

    /// When a healthy holder or another device last claimed the address.
    fn last_claim(&self) -> Instant {
        let healthy = self
            .others
            .iter()
            .filter(|(other, _)| other.is_healthy)
            .map(|(_, heard)| *heard);
        healthy
            .chain(self.foreign.map(|(_, heard)| heard))
            .fold(self.started, Instant::max)
    }

    fn check_during_silence(&self) -> Option<Check> {
        let heartbeat_due = self.last_claim() + INTERVAL;
        self.check.filter(|check| check.begun >= heartbeat_due)
    }

    /// Whether the holder has asked for a successor at about the time of the check, or later. A standby that has
    /// heard this is not isolated.
    fn is_asked(&self, check: Check) -> bool {
        let last = self.others.last();
        last.is_some_and(|(holder, heard)| !holder.is_healthy && check.begun < *heard + TIMEOUT)
    }

    /// When this server claims the address, if it is a standby that may.
    fn claim_at(&self) -> Option<Instant> {
        if self.is_holder {
            return None;
        }

        let mut earliest = self.last_claim() + TIMEOUT;
        if !self.is_asked(self.check?) {
            earliest = earliest.max(self.check_during_silence()?.passed + LISTEN_TIME);
        }
        // Servers differ by up to 255 ms, so that usually only one claims.
        Some(earliest + Duration::from_millis(self.own.mac[5].into()))
    }

    pub(crate) fn step(&mut self, now: Instant) -> Step {
        if self.claim_at().is_some_and(|at| now >= at) {
            self.is_holder = true;
            self.own.term = self.own.term.saturating_add(1);
            (self.announces_until, self.next_frames) = (now + LINGER, now);
        }
        if now < self.next_frames {
            return Step::default();
        }

        self.next_frames = now + INTERVAL;
        Step {
            heartbeat: self.is_holder.then(|| self.own.clone()),
            announce: self.is_holder && self.own.is_healthy && now < self.announces_until,
            probe: self.state(now) == State::Vacant,
        }
    }

    /// When to call [`step`](Self::step) at the latest.
    pub(crate) fn deadline(&self) -> Instant {
        match self.claim_at() {
            Some(at) => at.min(self.next_frames),
            None => self.next_frames,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Condition {
        Fine,
        ApiFails,
        Hangs,
        CutOff,
    }

    struct Link {
        servers: Vec<(Election, Condition)>,
        now: Instant,
    }

    impl Link {
        fn new(macs: &[u8]) -> Self {
            let now = Instant::now();
            let server = |(index, last): (usize, &u8)| {
                Election::new([10, 0, 0, 9].into(), ("s", [2, 0, 0, 0, index as u8, *last]), now)
            };
            let servers = macs
                .iter()
                .enumerate()
                .map(|one| (server(one), Condition::Fine))
                .collect();
            Self { servers, now }
        }

        fn run(&mut self, duration: Duration) {
            let is_connected = |condition| matches!(condition, Condition::Fine | Condition::ApiFails);
            for _ in 0..duration.as_millis() / TICK.as_millis() {
                self.now += TICK;
                let mut sent = Vec::new();
                for (server, condition) in self
                    .servers
                    .iter_mut()
                    .filter(|(_, condition)| *condition != Condition::Hangs)
                {
                    match condition {
                        Condition::Fine => server.set_health(Readiness::Passed { begun: self.now }, self.now),
                        Condition::ApiFails => server.set_health(Readiness::Failed, self.now),
                        // Its check has not timed out yet.
                        Condition::CutOff | Condition::Hangs => {}
                    }
                    sent.extend(
                        server
                            .step(self.now)
                            .heartbeat
                            .filter(|_| is_connected(*condition)),
                    );
                }
                for (server, _) in self
                    .servers
                    .iter_mut()
                    .filter(|(_, condition)| is_connected(*condition))
                {
                    sent.iter()
                        .for_each(|heartbeat| server.receive(heartbeat.clone(), self.now));
                }
            }
        }

        fn holders(&self, condition: Condition) -> Vec<usize> {
            let all = self.servers.iter().enumerate();
            all.filter(|(_, one)| one.0.is_holder() && one.1 == condition)
                .map(|(index, _)| index)
                .collect()
        }
    }

    #[test]
    fn the_only_server_keeps_the_address_while_its_api_fails() {
        let mut link = Link::new(&[0]);
        link.run(Duration::from_secs(2));
        link.servers[0].1 = Condition::ApiFails;
        link.run(Duration::from_secs(10));
        assert_eq!(link.holders(Condition::ApiFails), [0]);
    }

    #[test]
    fn a_resumed_holder_yields_to_its_successor() {
        let mut link = Link::new(&[0, 100]);
        link.run(Duration::from_secs(3));
        for (condition, holder) in [(Condition::Hangs, 1), (Condition::Fine, 1)] {
            link.servers[0].1 = condition;
            link.run(Duration::from_secs(3));
            assert_eq!(link.holders(Condition::Fine), [holder]);
        }
    }

    #[test]
    fn the_failure_of_a_standby_does_not_move_the_address() {
        for condition in [Condition::Hangs, Condition::CutOff] {
            for tenths in 1..50 {
                let mut link = Link::new(&[0, 100]);
                link.run(Duration::from_secs(3));
                link.servers[1].1 = condition;
                link.run(Duration::from_millis(100 * tenths));
                link.servers[1].1 = Condition::Fine;
                link.run(Duration::from_secs(3));
                assert_eq!(
                    link.holders(Condition::Fine),
                    [0],
                    "{condition:?} for {tenths}00 ms"
                );
            }
        }
    }

    #[test]
    fn a_standby_takes_over_at_once_when_the_holder_asks() {
        let mut link = Link::new(&[0, 100]);
        link.run(Duration::from_secs(3));
        link.servers[0].1 = Condition::ApiFails;
        link.run(3 * TICK);
        assert_eq!(link.holders(Condition::Fine), [1]);
    }

    #[test]
    fn an_address_that_another_device_has_is_not_claimed() {
        let mut link = Link::new(&[0]);
        for _ in 0..10 {
            link.servers[0].0.claimed_by([4; 6], link.now);
            link.run(INTERVAL);
        }
        assert!(!link.servers[0].0.is_holder());
        link.run(Duration::from_secs(2));
        assert!(link.servers[0].0.is_holder());
    }

    proptest! {
        #[test]
        fn one_working_server_holds_the_address_within_three_seconds_of_any_change(
            macs in prop::collection::vec(any::<u8>(), 3),
            changes in prop::collection::vec((0..3_usize, 0..4_usize), 1..6),
        ) {
            let mut link = Link::new(&macs);
            for (server, condition) in changes {
                link.servers[server].1 = [Condition::Fine, Condition::ApiFails, Condition::Hangs, Condition::CutOff][condition];
                link.run(Duration::from_millis(2900));
                if link.servers.iter().any(|(_, condition)| *condition == Condition::Fine) {
                    prop_assert_eq!(link.holders(Condition::Fine).len(), 1);
                    prop_assert!(link.holders(Condition::ApiFails).is_empty());
                }
            }
        }
    }
}
