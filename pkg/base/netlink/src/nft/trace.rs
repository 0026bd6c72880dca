//! Packet traces: which rule or policy gave the verdict for a packet that a rule has marked (`meta nftrace
//! set 1`).

use std::net::IpAddr;

use libc::NETLINK_NETFILTER;

use super::batch::{MESSAGE_HEADER, SUBSYSTEM};
use super::object::Table;
use super::socket::Error;
use super::uapi::*;
use crate::attr::{self, Reader};
use crate::exchange::NLMSG_HEADER;
use crate::notifications::Subscription;

/// `NFNLGRP_NFTRACE`
const GROUP: u32 = 9;
/// `NFT_MSG_TRACE`
const TRACE: u16 = SUBSYSTEM | 17;
const PENDING_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The rule with this handle.
    Rule(u64),
    /// The policy of the base chain.
    Policy,
}

/// A step of a traced packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEvent {
    pub table: Table,
    pub chain: String,
    pub by: Decision,
    /// Whether the packet leaves the base chain here: it was accepted or dropped.
    pub ends: bool,
    /// Whether the packet was dropped or rejected.
    pub dropped: bool,
    /// The trace ID, which all events of a packet share.
    pub id: u32,
    /// Present where the trace begins and in the first step of some base chains.
    pub packet: Option<Packet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: u8,
    /// Source and destination port, if the protocol has ports.
    pub ports: Option<(u16, u16)>,
}

/// Receives the traces of a network namespace.
pub struct Tracer(pub(crate) Subscription);

impl std::fmt::Debug for Tracer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tracer").finish_non_exhaustive()
    }
}

impl Tracer {
    pub fn open() -> Result<Self, Error> {
        Subscription::open(NETLINK_NETFILTER, &[GROUP], PENDING_BYTES)
            .map(Self)
            .map_err(Error::Open)
    }

    /// Passes all pending steps to `each`; does not wait.
    pub fn drain(&mut self, mut each: impl FnMut(TraceEvent)) -> Result<(), Error> {
        // After an overrun the steps that follow are still useful.
        let drained = self.0.drain(|message| {
            if let Some(message) = message
                && message.kind == TRACE
                && let Some(event) = read(message.body)
            {
                each(event);
            }
        });
        drained.map_err(Error::Receive)
    }
}

/// Reads the body of a trace message; none for the end of a chain that a rule jumped to.
fn read(body: &[u8]) -> Option<TraceEvent> {
    const POLICY: u32 = 1;
    const RULE: u32 = 3;

    let attributes = Reader::new(body.get(MESSAGE_HEADER - NLMSG_HEADER..)?);
    let (by, code) = match attributes.be32(NFTA_TRACE_TYPE)? {
        POLICY => (Decision::Policy, attributes.be32(NFTA_TRACE_POLICY)?),
        RULE => (
            Decision::Rule(attributes.be64(NFTA_TRACE_RULE_HANDLE)?),
            attributes.nested(NFTA_TRACE_VERDICT)?.be32(NFTA_VERDICT_CODE)?,
        ),
        _ => return None,
    };

    // Jumps and returns are negative.
    let ends = code.cast_signed() >= 0;
    let network = attributes.find(NFTA_TRACE_NETWORK_HEADER).unwrap_or_default();
    let transport = attributes.find(NFTA_TRACE_TRANSPORT_HEADER).unwrap_or_default();

    Some(TraceEvent {
        table: Table::read(*body.first()?, attributes.text(NFTA_TRACE_TABLE)?)?,
        chain: attributes.text(NFTA_TRACE_CHAIN)?.to_string(),
        by,
        ends,
        // NF_DROP is 0. The bits above the verdict (NF_VERDICT_MASK) may hold an error number.
        dropped: ends && code & 0xff == 0,
        id: attributes.be32(NFTA_TRACE_ID).unwrap_or_default(),
        packet: packet(network, transport),
    })
}

/// Reads a packet's headers; none if they are truncated.
fn packet(network: &[u8], transport: &[u8]) -> Option<Packet> {
    let (protocol, from, to) = match network.first()? >> 4 {
        4 => (*network.get(9)?, network.get(12..16)?, network.get(16..20)?),
        6 => (*network.get(6)?, network.get(8..24)?, network.get(24..40)?),
        _ => return None,
    };

    let has_ports = matches!(
        i32::from(protocol),
        libc::IPPROTO_TCP | libc::IPPROTO_UDP | libc::IPPROTO_SCTP
    );
    let ports = match transport {
        [a, b, c, d, ..] if has_ports => Some((u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]))),
        _ => None,
    };

    Some(Packet {
        from: attr::ip(from)?,
        to: attr::ip(to)?,
        protocol,
        ports,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_read_unless_truncated() {
        let mut header = vec![
            0x45, 0, 0, 0, 0, 0, 0, 0, 64, 17, 0, 0, 10, 244, 1, 2, 10, 244, 2, 3,
        ];

        let found = packet(&header, &[0x1f, 0x90, 0, 53, 0, 0]).unwrap();
        assert_eq!(found.from, IpAddr::from([10, 244, 1, 2]));
        assert_eq!(found.to, IpAddr::from([10, 244, 2, 3]));
        assert_eq!(found.protocol, 17);
        assert_eq!(found.ports, Some((8080, 53)));

        header.truncate(19);
        assert_eq!(packet(&header, &[]), None);
        assert_eq!(read(&[]), None);
    }
}
