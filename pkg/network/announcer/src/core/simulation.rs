//! Connects announcers in simulated time, on one or two simulated network segments.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use svcnet_model::types::ObjectKey;
use svcnet_netlink::packet::{BROADCAST, Mac};

use super::*;
use crate::desired::{Address, Target};
use crate::holdings::Versions;
use crate::message::Body;
use crate::view::{NodeFault, NodeHealth};

/// The index of the link that carries heartbeats.
pub(super) const ETH0: u32 = 2;
pub(super) const ETH1: u32 = 3;
pub(super) const CLIENT_MAC: Mac = [6, 0, 0, 0, 0, 100];
pub(super) const CLIENT: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 100);
pub(super) const TIMING: Timing = Timing {
    interval: Duration::from_millis(200),
    timeout: Duration::from_millis(700),
};
pub(super) const LATENCY: Duration = Duration::from_micros(300);
/// Duration of the probes before a claim.
pub(super) const PROBING: Duration = Duration::from_millis(80);

pub(super) struct Segment {
    pub(super) start: Instant,
    pub(super) now: Instant,
    pub(super) hosts: Vec<Node>,
    /// Timeouts other than the default, for nodes that start later.
    pub(super) timeouts: BTreeMap<usize, Duration>,
    /// The link on which clients are.
    lan: u32,
    /// Whether the nodes have the link `ETH1`.
    has_eth1: bool,
    /// The neighbour cache of a client.
    pub(super) cache: BTreeMap<IpAddr, usize>,
    /// The packets on their way, each with its receiver.
    in_flight: BTreeMap<Arrival, (usize, Packet)>,
    sent: u64,
    /// The address of a host outside the cluster.
    pub(super) foreign: Option<IpAddr>,
    /// The senders and receivers between which only heartbeats are lost, as while ARP has no answer yet.
    pub(super) unresolved: BTreeSet<(usize, usize)>,
    /// The health of the nodes, in the order of the API.
    pub(super) health: BTreeMap<Box<str>, NodeHealth>,
    pub(super) log: Vec<LogEntry>,
}

/// An operation that a host has applied.
#[derive(Debug)]
pub(super) struct LogEntry {
    /// The time since the start of the simulation.
    pub(super) at: Duration,
    pub(super) host: usize,
    pub(super) operation: Operation,
}

pub(super) struct Node {
    pub(super) core: Core,
    pub(super) running: bool,
    /// The links whose frames are lost.
    pub(super) cut: BTreeSet<u32>,
    /// Whether only heartbeats are lost.
    pub(super) drops_heartbeats: bool,
    /// Whether the host behaves like an earlier release: it neither sends nor reads holdings, and so elects
    /// by the hash alone.
    pub(super) is_legacy: bool,
}

/// Orders packets by their time of arrival, and then as they were sent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    at: Instant,
    sequence: u64,
}

#[derive(Debug, Clone)]
enum Packet {
    Message(Message),
    Frame(u32, ReceivedFrame),
}

pub(super) fn name(host: usize) -> String {
    format!("n{}", host + 1)
}

pub(super) fn node_address(host: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(172, 30, 0, 11 + u8::try_from(host).unwrap()))
}

pub(super) fn mac(host: usize) -> Mac {
    [2, 0, 0, 0, 0, u8::try_from(host).unwrap()]
}

pub(super) fn link_mac(host: usize, link: u32) -> Mac {
    let mut mac = mac(host);
    mac[4] = u8::try_from(link - ETH0).unwrap();
    mac
}

pub(super) fn addresses(count: u8) -> Vec<IpAddr> {
    (0..count)
        .map(|i| IpAddr::V4(Ipv4Addr::new(172, 30, 0, 200 + i)))
        .collect()
}

fn eligible_address() -> Address {
    Address {
        services: vec![Target {
            key: ObjectKey::new("default", "web"),
            uid: "".into(),
        }],
        verdict: Ok(Links::All),
        scores: BTreeMap::new(),
        has_alternative: false,
        is_ingress: false,
        needs_peers: true,
    }
}

pub(super) fn desired(local_node: usize, hosts: usize, candidate_for: &[IpAddr]) -> Desired {
    let peers = (0..hosts).filter(|h| *h != local_node);
    Desired {
        addresses: candidate_for.iter().map(|a| (*a, eligible_address())).collect(),
        peers: peers.map(|h| (name(h).into(), vec![node_address(h)])).collect(),
        own: vec![node_address(local_node)],
        ..Desired::default()
    }
}

impl Segment {
    pub(super) fn new(hosts: usize, candidate_for: &[IpAddr]) -> Self {
        let start = Instant::now() + Duration::from_secs(60);
        let mut segment = Self {
            start,
            now: start,
            hosts: Vec::new(),
            timeouts: BTreeMap::new(),
            lan: ETH0,
            has_eth1: false,
            cache: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            foreign: None,
            unresolved: BTreeSet::new(),
            health: BTreeMap::new(),
            log: Vec::new(),
        };

        for host in 0..hosts {
            let core = segment.new_core(host, hosts, candidate_for);
            segment.hosts.push(Node {
                core,
                running: true,
                cut: BTreeSet::new(),
                drops_heartbeats: false,
                is_legacy: false,
            });
        }

        segment
    }

    /// Gives the nodes a second link. Clients are on `lan`, whose network contains the addresses.
    pub(super) fn add_eth1(&mut self, lan: u32) {
        self.has_eth1 = true;
        self.lan = lan;

        for host in 0..self.hosts.len() {
            let links = self.links(host);
            let core = &mut self.hosts[host].core;
            core.set_links(self.now, links);

            let last = 11 + host;
            let (eth0, eth1) = if lan == ETH0 {
                (format!("172.30.0.{last}/24"), format!("198.51.100.{last}/24"))
            } else {
                (
                    format!("172.30.0.{last}/25"),
                    format!("172.30.0.{}/25", 128 + last),
                )
            };
            core.set_networks(&[(ETH0, eth0.parse().unwrap()), (ETH1, eth1.parse().unwrap())]);
        }
    }

    pub(super) fn links(&self, host: usize) -> Vec<AnnouncingLink> {
        let last = if self.has_eth1 { ETH1 } else { ETH0 };
        (ETH0..=last)
            .map(|index| AnnouncingLink {
                index,
                name: format!("eth{}", index - ETH0),
                mac: link_mac(host, index),
            })
            .collect()
    }

    /// Changes the desired state of all addresses on all nodes.
    pub(super) fn configure(&mut self, change: impl Fn(&mut Address)) {
        for host in &mut self.hosts {
            let mut desired = host.core.desired().clone();
            desired.addresses.values_mut().for_each(&change);
            host.core.set_desired(desired, false);
        }
    }

    /// The client resolves the address.
    pub(super) fn request(&mut self, address: IpAddr) {
        let frame = ReceivedFrame {
            mac: CLIENT_MAC,
            kind: FrameKind::Request(address, Some(CLIENT)),
        };
        for host in 0..self.hosts.len() {
            self.deliver(host, Packet::Frame(self.lan, frame));
        }
    }

    /// The client opens a connection to each address, at the node in its cache.
    fn connect(&mut self) {
        for (address, host) in &self.cache {
            let host = &mut self.hosts[*host];
            if host.running && !host.cut.contains(&self.lan) {
                host.core
                    .record_use(self.now, *address, &format!("eth{}", self.lan - ETH0));
            }
        }
    }

    /// Runs while the client opens connections.
    pub(super) fn run_with_client(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / 100 {
            self.connect();
            self.run(Duration::from_millis(100));
        }
    }

    fn new_core(&self, host: usize, hosts: usize, candidate_for: &[IpAddr]) -> Core {
        let incarnation = u64::try_from((self.now - self.start).as_nanos()).unwrap();
        let timeout = self.timeouts.get(&host).copied().unwrap_or(TIMING.timeout);
        let timing = Timing { timeout, ..TIMING };
        let mut core = Core::new(&name(host), incarnation, timing, true, self.now);

        let desired = Desired {
            health: self.health.clone(),
            ..desired(host, hosts, candidate_for)
        };
        core.set_desired(desired, false);
        core.set_links(self.now, self.links(host));
        core.start_settling(self.now);
        core
    }

    /// The API reports the node as ready or not, to the nodes that it reaches.
    pub(super) fn report(
        &mut self,
        host: usize,
        fault: Option<NodeFault>,
        to: impl IntoIterator<Item = usize>,
    ) {
        let revision = self.health.values().map(|health| health.revision).max();
        let revision = revision.unwrap_or_default() + 1;
        self.health
            .insert(name(host).into(), NodeHealth { fault, revision });

        for to in to {
            let desired = Desired {
                health: self.health.clone(),
                ..self.hosts[to].core.desired().clone()
            };
            self.hosts[to].core.set_desired(desired, false);
        }
    }

    /// Runs, and checks at each millisecond that no two hosts answer for an address.
    pub(super) fn run_in_steps(&mut self, milliseconds: u64, addresses: &[IpAddr]) {
        for _ in 0..milliseconds {
            self.run(Duration::from_millis(1));
            assert!(addresses.iter().all(|address| self.owners(*address).len() <= 1));
        }
    }

    pub(super) fn all_owners(&self, addresses: &[IpAddr]) -> Vec<usize> {
        addresses.iter().map(|address| self.owner(*address)).collect()
    }

    pub(super) fn restart(&mut self, host: usize, candidate_for: &[IpAddr]) {
        let core = self.new_core(host, self.hosts.len(), candidate_for);
        self.hosts[host].core = core;
        self.hosts[host].running = true;
    }

    /// Restarts the process within one boot.
    pub(super) fn resume(&mut self, host: usize, candidate_for: &[IpAddr]) {
        let ranks = self.hosts[host].core.ownership().ranks();
        self.restart(host, candidate_for);
        self.hosts[host].core.resume(self.now, ranks);
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.hosts[host].running = false;
    }

    /// Disconnects the host: at its own port, so that it loses the carrier, or behind a switch.
    pub(super) fn cut(&mut self, host: usize, loses_carrier: bool) {
        self.hosts[host].cut.insert(ETH0);
        if loses_carrier {
            self.hosts[host].core.set_links(self.now, Vec::new());
        }
    }

    pub(super) fn heal(&mut self, host: usize) {
        self.hosts[host].cut.clear();
        let links = self.links(host);
        self.hosts[host].core.set_links(self.now, links);
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.step();

            let deadlines = self.hosts.iter().filter(|h| h.running).map(|h| h.core.deadline());
            let next_delivery = self.in_flight.keys().next().map(|arrival| arrival.at);
            let next = deadlines
                .chain(next_delivery)
                .min()
                .unwrap_or(end + LATENCY)
                .max(self.now);
            if next > end {
                self.now = end;
                return;
            }

            self.now = next;
            while let Some(entry) = self.in_flight.first_entry()
                && entry.key().at <= self.now
            {
                let (host, packet) = entry.remove();
                self.deliver(host, packet);
            }
        }
    }

    fn step(&mut self) {
        for host in 0..self.hosts.len() {
            // Operations come in batches.
            while self.hosts[host].running {
                let step = self.hosts[host].core.step(self.now);
                for (to, message) in step.messages {
                    let to = (0..self.hosts.len()).find(|h| node_address(*h) == to).unwrap();
                    self.send_message(host, to, message);
                }

                let idle = step.operations.is_empty();
                for operation in step.operations {
                    self.apply(host, &operation);
                    self.log.push(LogEntry {
                        at: self.now - self.start,
                        host,
                        operation,
                    });
                }

                if idle {
                    break;
                }
            }
        }
    }

    fn send_message(&mut self, from: usize, to: usize, mut message: Message) {
        if self.unresolved.contains(&(from, to)) {
            return;
        }
        if self.hosts[from].is_legacy || self.hosts[to].is_legacy {
            match &mut message.body {
                Body::Heartbeat(heartbeat) => _ = Versions::take(&mut heartbeat.macs),
                Body::Holdings(_) => return,
                Body::Chunk(_) => {}
            }
        }

        self.send(from, to, ETH0, Packet::Message(message));
    }

    fn apply(&mut self, host: usize, operation: &Operation) {
        match *operation {
            Operation::Probe(Slot { address, link }) => {
                if self.foreign == Some(address) {
                    let kind = FrameKind::ProbeReply(address);
                    self.send(
                        host,
                        host,
                        link,
                        Packet::Frame(link, ReceivedFrame { mac: [6; 6], kind }),
                    );
                }

                self.send_frame(host, link, BROADCAST, FrameKind::Probe(address));
            }

            Operation::Challenge(Slot { address, link }, mac) => {
                self.send_frame(host, link, mac, FrameKind::Challenge(address))
            }

            Operation::Announce(Slot { address, link }) => {
                if link == self.lan && !self.hosts[host].cut.contains(&link) {
                    self.cache.insert(address, host);
                }
                self.send_frame(host, link, BROADCAST, FrameKind::Claim(address));
            }

            Operation::Check(link, CLIENT_MAC, address) => {
                let reply = ReceivedFrame {
                    mac: CLIENT_MAC,
                    kind: FrameKind::ProbeReply(address.into()),
                };
                self.send(host, host, link, Packet::Frame(link, reply));
            }

            Operation::Check(link, mac, _) => self.send_frame(host, link, mac, FrameKind::Check),
            Operation::Claim(_) | Operation::Release(_) | Operation::Report(..) => {}
        }
    }

    fn send_frame(&mut self, from: usize, link: u32, destination: Mac, kind: FrameKind) {
        let mac = link_mac(from, link);
        for to in (0..self.hosts.len()).filter(|to| *to != from) {
            if [BROADCAST, link_mac(to, link)].contains(&destination) {
                self.send(from, to, link, Packet::Frame(link, ReceivedFrame { mac, kind }));
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, link: u32, packet: Packet) {
        if !self.hosts[from].cut.contains(&link) && !self.hosts[to].cut.contains(&link) {
            self.sent += 1;
            let arrival = Arrival {
                at: self.now + LATENCY,
                sequence: self.sent,
            };
            self.in_flight.insert(arrival, (to, packet));
        }
    }

    fn deliver(&mut self, host: usize, packet: Packet) {
        let node = &mut self.hosts[host];
        match packet {
            _ if !node.running => {}
            Packet::Message(_) if node.drops_heartbeats || node.cut.contains(&ETH0) => {}
            Packet::Message(message) => _ = node.core.receive(self.now, message),
            Packet::Frame(link, frame) => {
                if node.cut.contains(&link) || !node.core.handle_frame(self.now, link, frame) {
                    return;
                }

                let address = match frame.kind {
                    FrameKind::Probe(address) | FrameKind::Challenge(address) => address,
                    FrameKind::Check => Ipv4Addr::UNSPECIFIED.into(),
                    _ => return,
                };

                self.send_frame(host, link, frame.mac, FrameKind::ProbeReply(address));
            }
        }
    }

    /// The hosts that answer clients for the address.
    pub(super) fn owners(&self, address: IpAddr) -> Vec<usize> {
        let slot = Slot {
            address,
            link: self.lan,
        };
        (0..self.hosts.len())
            .filter(|&host| {
                let node = &self.hosts[host];
                node.running && !node.cut.contains(&slot.link) && node.core.should_reply(slot)
            })
            .collect()
    }

    pub(super) fn owner(&self, address: IpAddr) -> usize {
        let owners = self.owners(address);
        assert_eq!(owners.len(), 1, "{address} is answered by {owners:?}");
        owners[0]
    }

    /// When the host last claimed the address.
    pub(super) fn claimed_at(&self, host: usize, address: IpAddr) -> Duration {
        let entry = self.log.iter().rfind(|entry| {
            entry.host == host && matches!(entry.operation, Operation::Claim(slot) if slot.address == address)
        });
        entry.expect("a claim").at
    }

    pub(super) fn status(&self, host: usize, address: IpAddr) -> Result<(), NotAnnounced> {
        self.hosts[host].core.status(address).map(drop)
    }
}
