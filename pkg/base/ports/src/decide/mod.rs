//! Assigns the ports of a node to claims. This module is pure.
//!
//! svcnet's listeners have the highest priority, then the host's programs, then the holders of the last
//! decision, then the claims that have lost the port, and last the others in the order of their arrival.

mod reservations;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_model::node_addresses::Port;

pub(crate) use self::reservations::RESERVED_HOURS;
use crate::claim::{Claim, Holder, Role};
use crate::ledger::{Entry, Ledger, NodeFacts, Refusal, Reservation};

/// The state of the host, as one process observes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Host {
    /// The listening sockets, or `None` if they cannot be listed.
    pub(crate) sockets: Option<Vec<Socket>>,
    /// The clock for reservations. Unlike the time of day, it does not jump when a host without a hardware
    /// clock synchronizes.
    pub(crate) uptime_seconds: u64,
    /// The roles of the observing process.
    pub(crate) roles: Vec<Role>,
    /// Whether one of these roles may serve ports that the ledger does not know yet.
    pub(crate) is_starting: bool,
}

/// A listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Socket {
    pub(crate) port: Port,
    pub(crate) address: IpAddr,
    pub(crate) program: Option<String>,
    /// Whether it certainly belongs to a server on the host. Any other socket may be svcnet's or a client's:
    /// it delays new claims, but displaces no holder and leaves no reservation.
    pub(crate) is_program: bool,
    /// Whether it has been open for long, or since before svcnet first started on this boot.
    pub(crate) is_established: bool,
    /// The `hostNetwork` pod that has opened it.
    pub(crate) pod_uid: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimState {
    Holding,
    Waiting,
}

/// Everything that can conflict with a claim.
struct PortUsage<'a> {
    host: &'a Host,
    node: &'a NodeFacts,
    /// The sockets that leave no reservation.
    sockets: BTreeMap<Port, Vec<&'a Socket>>,
    reservations: BTreeMap<Port, Vec<&'a Reservation>>,
    /// The claims that hold each port so far, without their lists of ports.
    holders: BTreeMap<Port, Vec<Claim>>,
}

pub(crate) fn decide(ledger: &mut Ledger, host: &Host) {
    if let Some(sockets) = &host.sockets {
        reservations::update(ledger, sockets);
        reservations::expire_unused(ledger, host);
    }
    assign_ports(ledger, host);
}

fn assign_ports(ledger: &mut Ledger, host: &Host) {
    let has_ingress = ledger.knows(Role::Ingress);
    let mut usage = PortUsage::new(host, &ledger.node, &ledger.reservations);
    let mut queue: Vec<&mut Entry> = Vec::new();

    for entry in ledger.sources.values_mut().flat_map(|source| &mut source.entries) {
        entry.refusal = None;
        match entry.claim.holder {
            Holder::Svcnet(_) => {
                entry.adopted.clear();
                usage.grant(entry, entry.claim.ports.clone());
            }
            Holder::UnlistedIngress if has_ingress => {
                entry.adopted.clear();
                entry.held.clear();
            }
            _ => queue.push(entry),
        }
    }

    // The proxy serves a new node port before it is decided, so it goes first.
    queue.sort_by_key(|entry| (!matches!(entry.claim.holder, Holder::NodePort(_)), entry.since));

    for entry in &mut queue {
        let held = std::mem::take(&mut entry.held);
        entry.lost.extend(&held);
        usage.grant_free_ports(entry, held, ClaimState::Holding);
    }
    for entry in &mut queue {
        let adopted = std::mem::take(&mut entry.adopted);
        usage.grant_free_ports(entry, adopted, ClaimState::Holding);
    }
    for entry in &mut queue {
        usage.grant_free_ports(entry, &entry.lost - &entry.held, ClaimState::Waiting);
    }

    for entry in &mut queue {
        if usage.refusal(entry).is_none() {
            usage.grant(entry, &entry.claim.ports - &entry.held);
        }
    }

    // Compute the refusals once all holders are known, so that the next decision gives the same reasons.
    for entry in queue {
        entry.lost = &entry.lost - &entry.held;
        entry.refusal = usage.refusal(entry);
    }
}

impl<'a> PortUsage<'a> {
    fn new(host: &'a Host, node: &'a NodeFacts, reservations: &'a [Reservation]) -> Self {
        let mut usage = Self {
            host,
            node,
            sockets: BTreeMap::new(),
            reservations: BTreeMap::new(),
            holders: BTreeMap::new(),
        };

        for socket in host.sockets.iter().flatten().filter(|socket| !socket.is_program) {
            usage.sockets.entry(socket.port).or_default().push(socket);
        }
        for reservation in reservations {
            usage
                .reservations
                .entry(reservation.port)
                .or_default()
                .push(reservation);
        }

        usage
    }

    /// Grants those of the ports that conflict with nothing of a higher priority.
    fn grant_free_ports(&mut self, entry: &mut Entry, mut ports: BTreeSet<Port>, state: ClaimState) {
        ports.retain(|port| self.find_conflict(&entry.claim, *port, state).is_none());
        self.grant(entry, ports);
    }

    fn grant(&mut self, entry: &mut Entry, ports: BTreeSet<Port>) {
        for port in ports {
            let holder = Claim::new(entry.claim.holder.clone(), entry.claim.reach.clone(), []);
            self.holders.entry(port).or_default().push(holder);
            entry.held.insert(port);
        }
    }

    /// Why the claim cannot get the ports that it is missing.
    fn refusal(&self, entry: &Entry) -> Option<Refusal> {
        entry
            .claim
            .ports
            .difference(&entry.held)
            .find_map(|port| self.find_conflict(&entry.claim, *port, ClaimState::Waiting))
    }

    fn find_conflict(&self, claim: &Claim, port: Port, state: ClaimState) -> Option<Refusal> {
        if let Some(holders) = self.holders.get(&port)
            && let Some(other) = holders.iter().find(|other| other.conflicts_with(claim))
        {
            return Some(Refusal::Held(port, other.holder.clone()));
        }

        match (&claim.holder, state) {
            // As with kube-proxy, a node port stays when a program binds it, perhaps as a random port.
            (Holder::Container(_), _) | (Holder::NodePort(_), ClaimState::Holding) => None,
            (Holder::NodePort(_), ClaimState::Waiting) | (_, ClaimState::Holding) => {
                self.reservation_conflict(claim, port)
            }
            (_, ClaimState::Waiting) => self
                .reservation_conflict(claim, port)
                .or_else(|| self.temporary_conflict(claim, port)),
        }
    }

    fn reservation_conflict(&self, claim: &Claim, port: Port) -> Option<Refusal> {
        let found = self
            .reservations
            .get(&port)?
            .iter()
            .filter(|reservation| claim.needs(reservation.address, &self.node.addresses))
            .max_by_key(|reservation| reservation.is_in_use)?;

        let program = self.node.program_of(found);
        if found.is_transient || found.pod_uid.is_some() {
            Some(Refusal::Busy(port, program))
        } else if found.is_in_use {
            Some(Refusal::Used(port, program))
        } else {
            Some(Refusal::Reserved(port, program))
        }
    }

    /// Why a port without a holder or a reservation may still not be free.
    fn temporary_conflict(&self, claim: &Claim, port: Port) -> Option<Refusal> {
        if self.host.sockets.is_none() {
            return Some(Refusal::Unknown);
        }

        // Without a reservation, the holder would not leave the socket's address out.
        if let Some(sockets) = self.sockets.get(&port)
            && let Some(socket) = sockets.iter().find(|socket| claim.covers(socket.address))
        {
            return Some(Refusal::Busy(port, socket.program.clone()));
        }
        if self.host.is_starting && matches!(claim.holder, Holder::Service(_)) {
            return Some(Refusal::Starting);
        }
        None
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
