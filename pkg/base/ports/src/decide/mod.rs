//! Assigns the ports of a node to claims. This module is pure.
//!
//! svcnet's listeners have the highest priority, then the host's programs, then the holders of the last
//! decision, and last the waiting claims in the order of their arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_model::node_addresses::Port;
use svcnet_sort::CompactSort as _;

use crate::claim::{Claim, Holder, Role};
use crate::ledger::{Entry, Ledger, Refusal, Reservation};

/// How long a port stays reserved for a program that does not listen on it.
pub(crate) const RESERVED_HOURS: u32 = 7 * 24;
/// How long the claims of another process are kept after it has exited.
const ABSENT_PROCESS_HOURS: u32 = 3;
/// The maximum number of unused reservations. Programs with random ports leave many behind.
const UNUSED_RESERVATIONS_MAX: usize = 1024;
const HOUR_SECONDS: u64 = 3600;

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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimState {
    Holding,
    Waiting,
}

/// Everything that can conflict with a claim.
struct PortUsage<'a> {
    host: &'a Host,
    sockets: BTreeMap<Port, Vec<&'a Socket>>,
    reservations: BTreeMap<Port, Vec<&'a Reservation>>,
    /// The claims that hold each port so far, without their lists of ports.
    holders: BTreeMap<Port, Vec<Claim>>,
}

pub(crate) fn decide(ledger: &mut Ledger, host: &Host) {
    if let Some(sockets) = &host.sockets {
        update_reservations(ledger, sockets);
        expire_unused(ledger, host);
    }
    assign_ports(ledger, host);
}

fn update_reservations(ledger: &mut Ledger, sockets: &[Socket]) {
    let forwarded: BTreeSet<Port> = ledger
        .entries()
        .filter(|entry| entry.claim.forward_to.is_some())
        .flat_map(|entry| entry.held.iter().copied())
        .collect();

    let mut all = BTreeMap::new();
    for mut reservation in std::mem::take(&mut ledger.reservations) {
        reservation.is_in_use = false;
        all.insert((reservation.port, reservation.address), reservation);
    }

    for socket in sockets {
        let key = (socket.port, socket.address);
        if socket.is_program {
            let is_transient = match all.get(&key) {
                Some(known) => known.is_transient,
                None => socket.address.is_loopback() && forwarded.contains(&socket.port),
            };

            let reservation = Reservation {
                is_transient,
                port: socket.port,
                address: socket.address,
                program: socket.program.clone(),
                is_in_use: true,
                unused_hours: 0,
            };
            all.insert(key, reservation);
        } else if let Some(reservation) = all.get_mut(&key) {
            reservation.is_in_use = true;
            reservation.unused_hours = 0;
        }
    }

    // Random ports are high, so the highest are dropped, however recently they were used.
    let mut unused = 0;
    all.retain(|_, reservation| {
        if reservation.is_in_use || reservation.is_transient {
            return reservation.is_in_use;
        }
        unused += 1;
        unused <= UNUSED_RESERVATIONS_MAX
    });
    ledger.reservations = all.into_values().collect();
}

/// Ages and expires the unused reservations and the claims of absent processes. One call adds at most one
/// hour, so that only the time in which svcnet watched the host counts.
fn expire_unused(ledger: &mut Ledger, host: &Host) {
    let mut counters = Vec::new();
    for (role, source) in &mut ledger.sources {
        if host.roles.contains(role) {
            source.unused_hours = 0;
        } else {
            counters.push(&mut source.unused_hours);
        }
    }

    let unused = ledger
        .reservations
        .iter_mut()
        .filter(|reservation| !reservation.is_in_use);
    counters.extend(unused.map(|reservation| &mut reservation.unused_hours));
    if counters.is_empty() {
        return;
    }

    match host.uptime_seconds.checked_sub(ledger.aged_at_seconds) {
        Some(elapsed) if elapsed < HOUR_SECONDS => return,
        Some(_) => {
            for hours in counters {
                *hours = hours.saturating_add(1);
            }
        }
        // The host has rebooted.
        None => {}
    }

    ledger.aged_at_seconds = host.uptime_seconds;
    ledger
        .reservations
        .retain(|reservation| reservation.unused_hours <= RESERVED_HOURS);
    ledger
        .sources
        .retain(|_, source| source.unused_hours <= ABSENT_PROCESS_HOURS);
}

fn assign_ports(ledger: &mut Ledger, host: &Host) {
    let has_ingress = ledger.knows(Role::Ingress);
    let mut usage = PortUsage::new(host, &ledger.reservations);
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
    queue.compact_sort_by_key(|entry| (!matches!(entry.claim.holder, Holder::NodePort(_)), entry.since));

    for entry in &mut queue {
        let held = std::mem::take(&mut entry.held);
        usage.retain_ports(entry, held);
    }
    for entry in &mut queue {
        let adopted = std::mem::take(&mut entry.adopted);
        usage.retain_ports(entry, adopted);
    }

    for entry in &mut queue {
        if usage.refusal(entry).is_none() {
            usage.grant(entry, &entry.claim.ports - &entry.held);
        }
    }

    // Compute the refusals once all holders are known, so that the next decision gives the same reasons.
    for entry in queue {
        entry.refusal = usage.refusal(entry);
    }
}

impl<'a> PortUsage<'a> {
    fn new(host: &'a Host, reservations: &'a [Reservation]) -> Self {
        let mut usage = Self {
            host,
            sockets: BTreeMap::new(),
            reservations: BTreeMap::new(),
            holders: BTreeMap::new(),
        };

        for socket in host.sockets.iter().flatten() {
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
    fn retain_ports(&mut self, entry: &mut Entry, mut ports: BTreeSet<Port>) {
        ports.retain(|port| {
            self.find_conflict(&entry.claim, *port, ClaimState::Holding)
                .is_none()
        });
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
            .filter(|reservation| claim.reach.covers(reservation.address))
            .max_by_key(|reservation| reservation.is_in_use)?;

        if found.is_in_use {
            Some(Refusal::Used(port, found.program.clone()))
        } else {
            Some(Refusal::Reserved(port, found.program.clone()))
        }
    }

    /// Why a port without a holder or a reservation may still not be free.
    fn temporary_conflict(&self, claim: &Claim, port: Port) -> Option<Refusal> {
        if self.host.sockets.is_none() {
            return Some(Refusal::Unknown);
        }

        if let Some(sockets) = self.sockets.get(&port)
            && let Some(socket) = sockets.iter().find(|socket| claim.reach.covers(socket.address))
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
