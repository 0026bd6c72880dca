//! Lists and releases ports for `svcnet ports`. It works on the ledger's file, with or without an agent.

use std::path::Path;

use anyhow::{Context as _, bail};
use serde::Serialize;
use svcnet_model::node_addresses::Port;
use svcnet_model::types::Protocol;

use crate::claim::{Holder, Reach};
use crate::decide::RESERVED_HOURS;
use crate::ledger::{Entry, Ledger, Reservation, program_text};
use crate::sockets;
use crate::storage::Storage;

const CLUSTER_DNS: &str = "cluster-dns";

/// One user of a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Row {
    pub port: Port,
    /// The address, or `*` for all.
    pub address: String,
    pub state: State,
    pub user: String,
    /// Why a claim waits, or when a reservation expires.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// A program listens on the port.
    Listening,
    /// A program has listened on the port.
    Reserved,
    /// svcnet or an object of the cluster has the port.
    Held,
    Waiting,
}

impl Row {
    /// Whether the port is used only at the address of the cluster DNS.
    pub fn is_cluster_dns(&self) -> bool {
        self.address == CLUSTER_DNS
    }
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Listening => "listening",
            Self::Reserved => "reserved",
            Self::Held => "held",
            Self::Waiting => "waiting",
        }
    }
}

/// Parses `80`, `80/tcp` or `53/UDP`.
pub fn parse_port(text: &str) -> anyhow::Result<Port> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "TCP"));
    match (number.parse(), Protocol::parse(Some(&protocol.to_uppercase()))) {
        (Ok(number @ 1..), Some(protocol)) => Ok(Port(number, protocol)),
        _ => bail!("{text:?} is not a port such as 80, 80/TCP or 53/UDP"),
    }
}

/// The users of all ports, ordered by port.
pub fn list(data_dir: &Path, run_dir: &Path) -> anyhow::Result<Vec<Row>> {
    let ledger = load(&mut Storage::new(data_dir, run_dir), data_dir)?;
    let mut rows: Vec<Row> = ledger
        .reservations
        .iter()
        .map(|reservation| reservation_row(reservation, &ledger))
        .collect();
    for entry in ledger.entries() {
        add_claim_rows(entry, &mut rows);
    }

    rows.sort_by_key(|row| (row.port, row.state, row.user.clone(), row.address.clone()));
    // A pod claims its ports as an object and as a sandbox.
    rows.dedup();
    Ok(rows)
}

/// The users that have a socket on their port, so that no other process can bind it.
pub fn listeners(ledger: &Ledger) -> Vec<Row> {
    let mut rows = Vec::new();
    for reservation in &ledger.reservations {
        rows.push(reservation_row(reservation, ledger));
    }
    for entry in ledger.entries() {
        let claim = &entry.claim;
        if matches!(
            claim.holder,
            Holder::Svcnet(_) | Holder::Ingress | Holder::Gateway(_)
        ) && claim.forward_to.is_none()
            && !matches!(claim.reach, Reach::Shared | Reach::ClusterDns)
        {
            add_claim_rows(entry, &mut rows);
        }
    }

    rows.retain(|row| matches!(row.state, State::Listening | State::Held));
    rows
}

/// Deletes the reservations of a port, and returns whether it had any. Fails while a program still listens.
pub fn release(data_dir: &Path, run_dir: &Path, port: Port) -> anyhow::Result<bool> {
    let mut storage = Storage::new(data_dir, run_dir);
    let _lock = storage.lock()?;
    let mut ledger = load(&mut storage, data_dir)?;

    let open = sockets::addresses().context("list the host's sockets")?;
    let is_open = |reservation: &Reservation| {
        open.iter()
            .any(|(id, address)| id.port == port && *address == reservation.address)
    };

    // One program may have stopped while another listens on a different address, as systemd-resolved does.
    let count = ledger.reservations.len();
    ledger
        .reservations
        .retain(|reservation| reservation.port != port || is_open(reservation));
    if ledger.reservations.len() == count {
        let Some(reservation) = ledger
            .reservations
            .iter()
            .find(|reservation| reservation.port == port)
        else {
            return Ok(false);
        };
        let program = program_text(reservation.program.as_deref());
        bail!("{program} still listens on port {port}: stop it first");
    }

    ledger.generation = ledger.generation.saturating_add(1);
    storage.save(&ledger)?;
    Ok(true)
}

fn load(storage: &mut Storage, data_dir: &Path) -> anyhow::Result<Ledger> {
    storage.load()?.with_context(|| {
        format!(
            "{} has no record of ports: run this on a node, with the --data-dir of its agent",
            data_dir.display()
        )
    })
}

fn reservation_row(reservation: &Reservation, ledger: &Ledger) -> Row {
    let mut row = Row {
        port: reservation.port,
        address: address_text(&Reach::of_address(reservation.address, Reach::All)),
        state: State::Listening,
        user: program_text(ledger.node.program_of(reservation).as_deref()),
        detail: String::new(),
    };
    if reservation.is_transient {
        row.detail = "free once it stops listening".to_string();
    } else if !reservation.is_in_use {
        row.state = State::Reserved;
        row.detail = format!(
            "expires in {}h",
            RESERVED_HOURS.saturating_sub(reservation.unused_hours)
        );
    }

    row
}

fn add_claim_rows(entry: &Entry, rows: &mut Vec<Row>) {
    let claim = &entry.claim;
    // These claims occupy nothing of their own.
    if claim.reach == Reach::Nothing || (claim.reach == Reach::Shared && claim.holder == Holder::Ingress) {
        return;
    }

    for port in &claim.ports {
        let (state, detail) = match &entry.refusal {
            _ if entry.held.contains(port) => (State::Held, String::new()),
            Some(refusal) => (State::Waiting, refusal.to_string()),
            None => continue,
        };
        rows.push(Row {
            port: *port,
            address: address_text(&claim.reach),
            state,
            user: claim.holder.to_string(),
            detail,
        });
    }
}

fn address_text(reach: &Reach) -> String {
    match reach {
        Reach::All | Reach::HostPort | Reach::Node(_) | Reach::Nothing => "*".to_string(),
        Reach::One(address) => address.to_string(),
        Reach::ClusterDns => CLUSTER_DNS.to_string(),
        Reach::Shared => "ingress".to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_with_or_without_a_protocol() {
        assert_eq!(parse_port("80").unwrap(), Port(80, Protocol::Tcp));
        assert_eq!(parse_port("53/udp").unwrap(), Port(53, Protocol::Udp));
        for text in ["", "0", "65536", "http", "80/quic"] {
            parse_port(text).unwrap_err();
        }
    }
}
