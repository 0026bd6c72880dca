//! The announcer without clock and sockets: its inputs are the time, the desired state, the links and received frames,
//! its outputs messages and operations. Tests connect many of these in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use svcnet_netlink::packet::Mac;

use crate::desired::{Desired, Links, NotAnnounced};
use crate::links::{AnnouncingLink, selected};
use crate::membership::{Membership, Timing};
use crate::message::{CandidateList, Message, ReceiverHealth};
use crate::networks;
use crate::plan::{AnnouncedAddresses, Operation};
use crate::standby::{BestAlternative, Standby};
use crate::view::NodeFault;

/// The maximum number of operations in one step, so that heartbeats and replies are not delayed.
const OPERATIONS_AT_ONCE: usize = 256;

#[derive(Debug)]
pub(crate) struct Core {
    membership: Membership,
    announced: AnnouncedAddresses,
    standby: Standby,
    /// Whether to probe for other hosts before claiming an address.
    probe: bool,
    desired: Desired,
    links: Vec<AnnouncingLink>,
    /// The networks of those links.
    networks: BTreeSet<IpNet>,
    /// When to re-evaluate the addresses that an unready node leaves to others.
    standby_deadline: Option<Instant>,
    /// The membership's counters of changes and arrivals at the last step.
    seen: (u64, u64),
    is_stale: bool,
}

/// The result of a step.
#[derive(Debug, Default)]
pub(crate) struct CoreOutput {
    pub(crate) messages: Vec<(IpAddr, Message)>,
    pub(crate) operations: Vec<Operation>,
    /// Whether owners of addresses may have changed.
    pub(crate) is_changed: bool,
}

impl Core {
    pub(crate) fn new(me: &str, incarnation: u64, timing: Timing, probe: bool, now: Instant) -> Self {
        Self {
            membership: Membership::new(me, incarnation, timing, now),
            announced: AnnouncedAddresses::new(probe),
            standby: Standby::default(),
            probe,
            desired: Desired::default(),
            links: Vec::new(),
            networks: BTreeSet::new(),
            standby_deadline: None,
            seen: (0, 0),
            is_stale: true,
        }
    }

    pub(crate) fn set_desired(&mut self, desired: Desired, v6: bool) {
        let address = |list: &Vec<IpAddr>| list.iter().find(|a| a.is_ipv6() == v6).copied();
        let peers = desired.peers.iter();
        self.membership
            .set_peers(peers.map(|(name, list)| (name.clone(), address(list))).collect());
        let addresses = desired.addresses.iter();
        let preferred = addresses.filter(|(_, address)| !address.scores.is_empty());
        self.membership.set_scores(
            preferred
                .map(|(a, address)| (*a, address.scores.clone()))
                .collect(),
        );
        let health = desired.health.iter().map(|(name, health)| {
            let known = ReceiverHealth {
                is_ready: health.fault.is_none(),
                revision: health.revision,
            };
            (name.clone(), known)
        });
        self.membership.set_health(health.collect());
        self.desired = desired;
        self.is_stale = true;
    }

    /// Sets the links to announce on. If there were none before, peers may have taken over the addresses
    /// unnoticed.
    pub(crate) fn set_links(&mut self, now: Instant, links: Vec<AnnouncingLink>) {
        if links == self.links {
            return;
        }
        if self.links.is_empty() {
            self.membership.settle(now);
        }
        self.links = links;
        self.announced.announce_again(now);
        self.is_stale = true;
    }

    pub(crate) fn set_networks(&mut self, networks: BTreeSet<IpNet>) {
        self.is_stale |= self.networks != networks;
        self.networks = networks;
    }

    /// Only listens to heartbeats for a while before taking part in elections.
    pub(crate) fn listen(&mut self, now: Instant) {
        self.membership.settle(now);
    }

    /// The addresses of another node, according to the API.
    pub(crate) fn addresses(&self, node: &str) -> &[IpAddr] {
        self.desired.peers.get(node).map_or(&[], Vec::as_slice)
    }

    /// Whether the node has this address, according to the API.
    pub(crate) fn is_from(&self, node: &str, source: IpAddr) -> bool {
        self.addresses(node).contains(&source)
    }

    pub(crate) fn receive(&mut self, now: Instant, message: Message) -> bool {
        self.membership.receive(now, message)
    }

    /// Another host claims the address.
    pub(crate) fn claimed_by(&mut self, now: Instant, address: IpAddr, mac: Mac) {
        if self.announced.has(address) && self.links.iter().all(|link| link.mac != mac) {
            let node = self.membership.peer_with(mac);
            self.announced.conflict(now, address, mac, node);
        }
    }

    /// Whether to answer for the address on the link.
    pub(crate) fn answers(&self, address: IpAddr, link: &str) -> bool {
        self.announced
            .links_of(address)
            .is_some_and(|links| links.contains(link))
    }

    /// Sends a last heartbeat, so that peers wait for the whole timeout for this node to come back.
    pub(crate) fn last_heartbeat(&mut self) {
        self.membership.send_now();
    }

    /// When to call [`step`](Self::step) again, unless there is other input first.
    pub(crate) fn deadline(&self) -> Instant {
        let others = [self.announced.deadline(), self.standby_deadline];
        let others = others.into_iter().flatten();
        others.fold(self.membership.deadline(), Instant::min)
    }

    pub(crate) fn step(&mut self, now: Instant) -> CoreOutput {
        self.membership.tick(now);
        let is_due = self.standby_deadline.is_some_and(|at| at <= now);
        let mut is_changed = std::mem::take(&mut self.is_stale) || is_due;
        if is_changed {
            self.membership.set_macs(self.macs());
        }
        if is_changed || self.seen.0 != self.membership.changes() {
            self.update_standby(now);
            self.membership.set_candidacies(self.candidacies());
            is_changed = true;
            let won = self.won(now);
            self.announced.set_desired(now, &won);
            self.seen.0 = self.membership.changes();
        }
        if self.seen.1 != self.membership.arrivals() {
            // The peer may have announced the address while it received no heartbeats from this node.
            self.announced.announce_again(now);
            self.seen.1 = self.membership.arrivals();
        }
        let operations = self.announced.operations(now, OPERATIONS_AT_ONCE);
        let changes_owner = |o: &Operation| !matches!(o, Operation::Probe(..) | Operation::Announce(..));
        // If no other host answered for an address, this node keeps it.
        self.is_stale |= self.standby.is_active() && operations.iter().any(changes_owner);
        CoreOutput {
            messages: self.membership.messages(now),
            is_changed: is_changed || operations.iter().any(changes_owner),
            operations,
        }
    }

    /// The [status](Self::status) of every address.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = (IpAddr, Result<&Links, NotAnnounced>)> {
        self.desired.addresses.keys().map(|&a| (a, self.status(a)))
    }

    pub(crate) fn desired(&self) -> &Desired {
        &self.desired
    }

    pub(crate) fn links(&self) -> &[AnnouncingLink] {
        &self.links
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The links that the address is announced on, or why it is not.
    pub(crate) fn status(&self, address: IpAddr) -> Result<&Links, NotAnnounced> {
        let links = self.candidacy(address)?;
        if self.announced.owns(address) {
            return Ok(links);
        }
        if self.membership.is_settling() {
            return Err(NotAnnounced::Settling);
        }
        if !self.standby.competes(address) {
            return Err(NotAnnounced::NodeNotReady);
        }
        match self.membership.owner(address) {
            Some(owner) if owner != self.membership.me() => Err(NotAnnounced::LostElection {
                owner: owner.to_string(),
            }),
            _ => self.announced.status(address),
        }
    }

    /// Decides which addresses this node leaves to others because it is unready.
    fn update_standby(&mut self, now: Instant) {
        let mut standby = std::mem::take(&mut self.standby);
        standby.set_fault(now, self.fault(), self.membership.is_settling());
        let addresses = self.desired.addresses.keys().copied();
        let addresses = addresses.filter(|address| self.candidacy(*address).is_ok());
        let others = |address| self.others(address);
        let owns = |address| self.announced.owns(address);
        standby.decide(now, addresses, others, owns);
        self.standby_deadline = standby.deadline(now);
        self.standby = standby;
    }

    /// Why this node is unready, according to the API or to peers with a newer version of its Node.
    fn fault(&self) -> Option<NodeFault> {
        let own = self.desired.health.get(self.membership.me()).copied();
        let own = own.unwrap_or_default();
        match self.membership.own_health() {
            Some(report) if report.revision > own.revision => {
                (!report.is_ready).then(|| own.fault.unwrap_or(NodeFault::NotReady))
            }
            _ => own.fault,
        }
    }

    /// The other nodes that could announce the address.
    fn others(&self, address: IpAddr) -> BestAlternative {
        let is_ready = |node: &str| {
            let health = self.desired.health.get(node);
            health.is_none_or(|health| health.fault.is_none())
        };
        let mut competitors = self.membership.competitors(address).peekable();
        if competitors.peek().is_some() {
            return if competitors.any(is_ready) {
                BestAlternative::Ready
            } else {
                BestAlternative::Unready
            };
        }
        let desired = self.desired.addresses.get(&address);
        // Until it has heard its peers, this node leaves them any addresses that they may have. Without
        // probes, it could not detect whether another node answers.
        if self.membership.is_settling() && !self.desired.peers.is_empty() {
            BestAlternative::Ready
        } else if self.probe && desired.is_some_and(|desired| desired.has_alternative) {
            BestAlternative::Silent
        } else {
            BestAlternative::None
        }
    }

    /// The links that this node could announce the address on.
    fn candidacy(&self, address: IpAddr) -> Result<&Links, NotAnnounced> {
        let desired = self
            .desired
            .addresses
            .get(&address)
            .ok_or(NotAnnounced::NoService)?;
        let links = desired.verdict.as_ref().map_err(Clone::clone)?;
        if selected(&self.links, links).next().is_none() {
            return Err(NotAnnounced::NoLink);
        }
        Ok(links)
    }

    fn candidacies(&self) -> CandidateList {
        let addresses = self.desired.addresses.keys().copied();
        let candidate: BTreeSet<IpAddr> = addresses
            .filter(|a| self.candidacy(*a).is_ok() && self.standby.competes(*a))
            .filter(|a| self.is_on_network(*a) || !self.membership.has_rival_on_network(*a))
            .collect();
        CandidateList::new(candidate)
    }

    fn is_on_network(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(&address))
    }

    /// For heartbeats: the addresses of the links, and those of their networks that have LoadBalancer addresses.
    fn macs(&self) -> Vec<Mac> {
        let is_used = |net: &&IpNet| {
            let mut inside = self.desired.addresses.range(net.network()..=net.broadcast());
            inside.next().is_some()
        };
        let networks = self
            .networks
            .iter()
            .filter(is_used)
            .copied()
            .map(networks::encode);
        self.links.iter().map(|link| link.mac).chain(networks).collect()
    }

    /// The addresses whose election this node has won.
    fn won(&self, now: Instant) -> BTreeMap<IpAddr, Links> {
        let is_won = |address: IpAddr| match self.membership.owner(address) {
            Some(owner) => owner == self.membership.me(),
            None => self.standby.is_reserve(now, address) && !self.membership.is_settling(),
        };
        let candidates = self.desired.addresses.keys().copied();
        candidates
            .filter_map(|a| Some((a, self.candidacy(a).ok()?)))
            .filter(|(address, _)| is_won(*address))
            .map(|(address, links)| (address, links.clone()))
            .collect()
    }
}

#[cfg(test)]
#[path = "core_tests.rs"]
mod tests;
