//! Servers on a simulated link, with their kernels and the neighbours' caches.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use svcnet_netlink::packet::Mac;

use super::{Election, INTERVAL, Identity, LIFETIME, LINGER, Step, TIMEOUT};
use crate::health::{CHECK_TIMEOUT, Check};
use crate::heartbeat::{Heartbeat, Key};

pub(super) const TICK: Duration = Duration::from_millis(10);
pub(super) const ADDRESS: [u8; 4] = [10, 0, 0, 9];
/// A full socket buffer drops the newest frames.
const QUEUE_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Healthy,
    ApiFails,
    /// Checks time out.
    ApiHangs,
    /// Only the election's thread runs.
    Starved,
    Paused,
    Killed,
    /// It reaches neither the other servers nor etcd.
    Isolated,
    /// It reaches etcd, but not the other servers.
    Partitioned,
    LinkDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Current,
    Earlier,
}

#[derive(Debug, Clone)]
enum Frame {
    Heartbeat(Vec<u8>),
    Claim(Mac),
}

/// A frame on its way to a host.
struct Delivery {
    arrives_at: Instant,
    to: usize,
    frame: Frame,
}

enum Process {
    Current(Box<Election>),
    Earlier(EarlierElection),
}

pub(super) struct Host {
    pub(super) condition: Condition,
    pub(super) release: Release,
    /// Whether it has missed that the cluster has servers of an earlier release.
    pub(super) has_stale_membership: bool,
    /// The holder according to the neighbour cache of a client on this host's side of the link.
    pub(super) neighbour_cache: Option<usize>,
    pub(super) disconnects: usize,
    mac: Mac,
    process: Process,
    check_starts_at: Instant,
    leased_until: Instant,
    queue: VecDeque<Frame>,
}

pub(super) struct Network {
    pub(super) hosts: Vec<Host>,
    pub(super) random: StdRng,
    pub(super) loss: f64,
    /// Frames overtake each other if this exceeds a tick.
    pub(super) delay_max: Duration,
    /// Each host that has taken the address, in order.
    pub(super) claims: Vec<usize>,
    /// All heartbeats so far.
    pub(super) recording: Vec<Vec<u8>>,
    pub(super) now: Instant,
    key: Key,
    in_flight: Vec<Delivery>,
}

impl Host {
    fn is_running(&self) -> bool {
        !matches!(self.condition, Condition::Paused | Condition::Killed)
    }

    fn is_connected(&self) -> bool {
        use Condition::{Isolated, LinkDown, Partitioned};
        !matches!(self.condition, Isolated | Partitioned | LinkDown)
    }

    fn is_holder(&self) -> bool {
        match &self.process {
            Process::Current(election) => election.is_holder(),
            Process::Earlier(election) => election.is_holder,
        }
    }

    /// The result of a check that ends now.
    fn check(&mut self, now: Instant) -> Option<Check> {
        let started_at = self.check_starts_at;
        let has_passed = match self.condition {
            Condition::Starved => return None,
            _ if now < started_at => return None,
            _ if now >= started_at + CHECK_TIMEOUT => false,
            Condition::Healthy | Condition::Partitioned => true,
            Condition::ApiFails => false,
            _ => return None,
        };

        self.check_starts_at = now.max(started_at + INTERVAL);
        Some(Check {
            started_at,
            has_passed,
        })
    }

    fn step(&mut self, key: &Key, has_earlier_release: bool, now: Instant) -> Step {
        let check = self.check(now);
        let (step, lifetime) = match &mut self.process {
            Process::Current(election) => {
                election.set_earlier_release(has_earlier_release && !self.has_stale_membership);
                election.set_carrier(self.condition != Condition::LinkDown, now);

                for frame in self.queue.drain(..) {
                    match frame {
                        Frame::Claim(mac) => election.observe_claim(mac, now),
                        Frame::Heartbeat(bytes) => {
                            if Heartbeat::foreign_address(&bytes, key).is_some() {
                                election.observe_foreign();
                            } else if let Some(heartbeat) = Heartbeat::parse(&bytes, key) {
                                election.receive(heartbeat, now);
                            }
                        }
                    }
                }

                if let Some(check) = check {
                    election.record_check(check, now);
                }
                (election.step(now), election.lifetime(now))
            }

            Process::Earlier(election) => {
                for frame in self.queue.drain(..) {
                    election.receive(frame, now);
                }
                let step = election.step(check, now);
                let lifetime = if election.is_holder { Some(LIFETIME) } else { None };
                (step, lifetime)
            }
        };

        self.leased_until = now + lifetime.unwrap_or_default();
        self.disconnects += usize::from(step.disconnect);
        step
    }
}

impl Network {
    /// Starts the servers at once, and runs them until they have elected a holder.
    pub(super) fn new(seed: u64, releases: &[Release]) -> Self {
        let mut network = Self {
            hosts: Vec::new(),
            random: StdRng::seed_from_u64(seed),
            loss: 0.0,
            delay_max: TICK,
            claims: Vec::new(),
            recording: Vec::new(),
            now: Instant::now(),
            key: Key::new(&[1; 32]),
            in_flight: Vec::new(),
        };

        for (index, &release) in releases.iter().enumerate() {
            let mac = [
                2,
                0,
                0,
                network.random.random(),
                index as u8,
                network.random.random(),
            ];
            let host = network.start(mac, release);
            network.hosts.push(host);
        }

        network.run_ms(5000);
        network
    }

    fn start(&mut self, mac: Mac, release: Release) -> Host {
        let identity = Identity {
            address: ADDRESS.into(),
            name: "server".to_string(),
            mac,
            session: self.random.random(),
        };
        let process = match release {
            Release::Current => Process::Current(Box::new(Election::new(identity, self.now))),
            Release::Earlier => Process::Earlier(EarlierElection::new(mac, self.now)),
        };

        Host {
            condition: Condition::Healthy,
            release,
            has_stale_membership: false,
            neighbour_cache: None,
            disconnects: 0,
            mac,
            process,
            check_starts_at: self.now + TICK * self.random.random_range(0..40),
            leased_until: self.now,
            queue: VecDeque::new(),
        }
    }

    pub(super) fn restart(&mut self, index: usize, release: Release) {
        let mut host = self.start(self.hosts[index].mac, release);
        host.neighbour_cache = self.hosts[index].neighbour_cache;
        self.hosts[index] = host;
    }

    /// Simulates a planned stop. The process keeps running until it is killed or restarted.
    pub(super) fn resign(&mut self, index: usize) {
        match &mut self.hosts[index].process {
            Process::Current(election) => election.resign(self.now),
            Process::Earlier(election) => election.is_stopping = true,
        }
    }

    /// The live processes that hold the address.
    pub(super) fn holders(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|&index| self.hosts[index].is_running() && self.hosts[index].is_holder())
            .collect()
    }

    pub(super) fn holder(&self) -> usize {
        let holders = self.holders();
        assert_eq!(holders.len(), 1, "holders: {holders:?}");
        holders[0]
    }

    pub(super) fn kernel_has_address(&self, index: usize) -> bool {
        self.now < self.hosts[index].leased_until
    }

    /// Delivers a frame of another device to all hosts.
    pub(super) fn inject(&mut self, heartbeat: &[u8]) {
        for host in &mut self.hosts {
            host.queue.push_back(Frame::Heartbeat(heartbeat.to_vec()));
        }
    }

    pub(super) fn inject_claim(&mut self, mac: Mac) {
        for host in &mut self.hosts {
            host.queue.push_back(Frame::Claim(mac));
        }
    }

    pub(super) fn run_ms(&mut self, milliseconds: u64) {
        let end = self.now + Duration::from_millis(milliseconds);
        while self.now < end {
            self.now += TICK;
            self.deliver();
            for index in 0..self.hosts.len() {
                if self.hosts[index].is_running() {
                    self.step(index);
                }
            }
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let arrived = self
            .in_flight
            .extract_if(.., |delivery| delivery.arrives_at <= now);
        for Delivery { to, frame, .. } in arrived {
            let queue = &mut self.hosts[to].queue;
            if queue.len() < QUEUE_MAX {
                queue.push_back(frame);
            }
        }
    }

    fn step(&mut self, index: usize) {
        // A server is registered for as long as it can reach etcd.
        let has_earlier_release = self.hosts.iter().any(|host| {
            let has_record = matches!(host.condition, Condition::Healthy | Condition::Partitioned);
            host.release == Release::Earlier && has_record
        });

        let host = &mut self.hosts[index];
        let was_holder = host.is_holder();
        let step = host.step(&self.key, has_earlier_release, self.now);

        if host.is_holder() && !was_holder {
            self.claims.push(index);
        }
        if step.announce {
            host.neighbour_cache = Some(index);
        }

        let Some(heartbeat) = &step.heartbeat else {
            return;
        };
        let bytes = heartbeat.encode(&self.key);

        for to in 0..self.hosts.len() {
            if to == index || !self.hosts[index].is_connected() || !self.hosts[to].is_connected() {
                continue;
            }
            self.send(to, Frame::Heartbeat(bytes.clone()));
            if step.announce && !self.random.random_bool(self.loss) {
                self.hosts[to].neighbour_cache = Some(index);
                self.send(to, Frame::Claim(self.hosts[index].mac));
            }
            if step.probe && self.kernel_has_address(to) {
                self.send(index, Frame::Claim(self.hosts[to].mac));
            }
        }

        self.recording.push(bytes);
    }

    fn send(&mut self, to: usize, frame: Frame) {
        if !self.random.random_bool(self.loss) {
            let delay = self.delay_max.mul_f64(self.random.random());
            self.in_flight.push(Delivery {
                arrives_at: self.now + delay,
                to,
                frame,
            });
        }
    }
}

/// The election of the releases without signatures. Only its holder sends heartbeats.
struct EarlierElection {
    own: Heartbeat,
    is_holder: bool,
    is_stopping: bool,
    others: Vec<ReceivedHeartbeat>,
    started: Instant,
    announces_until: Instant,
    next_frames: Instant,
}

struct ReceivedHeartbeat {
    heartbeat: Heartbeat,
    at: Instant,
}

impl EarlierElection {
    fn new(mac: Mac, now: Instant) -> Self {
        Self {
            own: unsigned(mac, 0, false),
            is_holder: false,
            is_stopping: false,
            others: Vec::new(),
            started: now,
            announces_until: now,
            next_frames: now,
        }
    }

    fn receive(&mut self, frame: Frame, now: Instant) {
        let Frame::Heartbeat(bytes) = frame else {
            return;
        };
        // Without the key, a frame is read as that release reads it.
        let Some(other) = Heartbeat::parse(&bytes, &Key::new(&[0; 32])) else {
            return;
        };

        if (other.is_healthy, other.term, other.mac) > (self.own.is_healthy, self.own.term, self.own.mac) {
            self.is_holder = false;
        }
        if self.is_holder {
            self.announces_until = now + LINGER;
        } else {
            self.own.term = self.own.term.max(other.term);
        }

        self.others.retain(|known| known.heartbeat.mac != other.mac);
        self.others.push(ReceivedHeartbeat {
            heartbeat: other,
            at: now,
        });
    }

    fn step(&mut self, check: Option<Check>, now: Instant) -> Step {
        let has_passed = check.map_or(self.own.is_healthy, |check| check.has_passed);
        let is_healthy = has_passed && !self.is_stopping;
        if self.own.is_healthy != is_healthy {
            self.own.is_healthy = is_healthy;
            self.next_frames = now;
        }

        let last_claim = self
            .others
            .iter()
            .filter(|other| other.heartbeat.is_healthy)
            .map(|other| other.at)
            .fold(self.started, Instant::max);
        let claim_at = last_claim + TIMEOUT + Duration::from_millis(self.own.mac[5].into());
        if !self.is_holder && is_healthy && now >= claim_at {
            self.is_holder = true;
            self.own.term = self.own.term.saturating_add(1);
            self.announces_until = now + LINGER;
            self.next_frames = now;
        }
        if !self.is_holder || now < self.next_frames {
            return Step::default();
        }

        self.next_frames = now + INTERVAL;
        Step {
            heartbeat: Some(self.own.clone()),
            announce: is_healthy && now < self.announces_until,
            ..Step::default()
        }
    }
}

pub(super) fn unsigned(mac: Mac, term: u32, is_healthy: bool) -> Heartbeat {
    Heartbeat {
        mac,
        address: ADDRESS.into(),
        term,
        is_healthy,
        name: "earlier".to_string(),
        status: None,
    }
}
