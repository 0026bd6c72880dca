//! Maintains the entries of connections whose packets bypass conntrack.

use netlink_packet_core::NLM_F_ACK;
use nix::errno::Errno;

use super::{
    CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_STATUS, CTA_TIMEOUT, CTA_TUPLE_ORIG, Entry, IPCTNL_MSG_CT_GET,
    SEEN_REPLY, SUBSYSTEM, TCP_CLOSE, TCP_ESTABLISHED, Tuple, UDP, read, read_close_timeout, read_timeout,
    write_tuple,
};
use crate::nft::batch::request;
use crate::nft::{Error, Family, Socket};

const IPCTNL_MSG_CT_NEW: u16 = 0;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`: accepts packets outside the window that conntrack knows.
const BE_LIBERAL: u8 = 0x08;
/// `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED`: shortens the timeout until conntrack sees the acknowledgement.
const DATA_UNACKNOWLEDGED: u8 = 0x10;
/// `IP_CT_TCP_FLAG_MAXACK_SET`: rejects resets that precede the last acknowledgement that conntrack saw.
/// After 2 GiB, valid ones appear to do so.
const MAXACK_SET: u8 = 0x20;

/// `TCP_CONNTRACK_FIN_WAIT` and `TCP_CONNTRACK_CLOSE_WAIT`: one side has closed the connection.
const TCP_FIN_WAIT: u8 = 4;
const TCP_CLOSE_WAIT: u8 = 5;
/// The kernel's default.
const TIME_WAIT_SECONDS: u32 = 120;

/// `IPS_ASSURED`: protects the entry from eviction when the table is full.
const ASSURED: u32 = 1 << 2;
/// `IPS_SRC_NAT`
const SOURCE_NAT: u32 = 1 << 4;
/// `IPS_DST_NAT`
const DESTINATION_NAT: u32 = 1 << 5;
/// `IPS_SEQ_ADJUST` and `IPS_OFFLOAD`: another feature processes the packets.
const SEQ_ADJUST_OR_OFFLOAD: u32 = (1 << 6) | (1 << 14);

/// The timeouts of the calling thread's network namespace, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    established: u32,
    /// For TCP connections with retransmissions or a closed window.
    retransmission: u32,
    /// After a TCP reset.
    close: u32,
    udp: u32,
    udp_stream: u32,
}

impl Timeouts {
    /// Falls back to the kernel's defaults.
    pub fn read() -> Self {
        Self {
            established: read_timeout("tcp_timeout_established", 432_000),
            retransmission: read_timeout("tcp_timeout_max_retrans", 300)
                .max(read_timeout("tcp_timeout_unacknowledged", 300)),
            close: read_close_timeout(),
            udp: read_timeout("udp_timeout", 30),
            udp_stream: read_timeout("udp_timeout_stream", 120),
        }
    }

    /// The timeout that a packet of an open connection sets.
    pub fn of(&self, entry: &Entry) -> u32 {
        match entry.tcp_state {
            Some(_) => self.established,
            None if entry.status & SEEN_REPLY != 0 => self.udp_stream,
            None => self.udp,
        }
    }

    /// Whether an established TCP connection may have a timeout that is shorter than the usual one.
    pub fn is_shortened(&self, entry: &Entry) -> bool {
        self.retransmission < self.established && entry.seconds_left <= self.retransmission
    }

    /// Whether an established TCP connection may have had a reset. If its sequence number is not exactly the
    /// expected one, conntrack keeps the state and only shortens the timeout.
    pub fn may_be_reset(&self, entry: &Entry) -> bool {
        self.close < self.established && entry.seconds_left <= self.close
    }
}

impl Tuple {
    /// The tuple of a reply, without NAT.
    pub fn inverse(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            protocol: self.protocol,
        }
    }
}

impl Entry {
    /// Whether it is a UDP flow or an established TCP connection, and NAT is all that its packets need.
    pub fn can_be_offloaded(&self) -> bool {
        // IPVS changes the reply tuple without these flags, and must see the packets itself.
        let source_is_consistent =
            self.original.source == self.reply.destination || self.status & SOURCE_NAT != 0;
        let destination_is_consistent =
            self.original.destination == self.reply.source || self.status & DESTINATION_NAT != 0;

        (self.original.protocol == UDP || self.tcp_state == Some(TCP_ESTABLISHED))
            && !self.has_helper
            && self.status & SEQ_ADJUST_OR_OFFLOAD == 0
            && source_is_consistent
            && destination_is_consistent
    }
}

/// The entry in the default zone that has this tuple in either direction.
pub fn find(socket: &mut Socket, tuple: &Tuple) -> Result<Option<Entry>, Error> {
    let family = Family::of(tuple.source.ip()).number();
    let mut request = request(SUBSYSTEM | IPCTNL_MSG_CT_GET, 0, family, |w| {
        w.nest(CTA_TUPLE_ORIG, |w| write_tuple(w, tuple));
    });

    let found = socket.transact(&mut request, "look up a connection", |message| {
        Some(message.body.get(4..).and_then(read))
    });

    match found {
        Err(error) if error.errno() == Some(Errno::ENOENT) => Ok(None),
        other => other,
    }
}

/// Makes conntrack tolerate the packets that it missed. With `seconds`, also records that packets have
/// passed. Returns whether the entry still exists.
pub fn update(socket: &mut Socket, entry: &Entry, seconds: Option<u32>) -> Result<bool, Error> {
    let family = Family::of(entry.original.source.ip()).number();

    let mut request = request(SUBSYSTEM | IPCTNL_MSG_CT_NEW, NLM_F_ACK, family, |w| {
        w.nest(CTA_TUPLE_ORIG, |w| write_tuple(w, &entry.original));
        if let Some(seconds) = seconds {
            w.be32(CTA_TIMEOUT, seconds);
            if entry.status & (SEEN_REPLY | ASSURED) == SEEN_REPLY {
                w.be32(CTA_STATUS, entry.status | ASSURED);
            }
        }

        if entry.tcp_state.is_some() {
            // `struct nf_ct_tcp_flags`: flags and mask.
            let flags = [BE_LIBERAL, BE_LIBERAL | DATA_UNACKNOWLEDGED | MAXACK_SET];
            w.nest(CTA_PROTOINFO, |w| {
                w.nest(CTA_PROTOINFO_TCP, |w| {
                    w.raw(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &flags)
                        .raw(CTA_PROTOINFO_TCP_FLAGS_REPLY, &flags);
                });
            });
        }
    });

    match socket.request(&mut request, "update a connection") {
        Ok(()) => Ok(true),
        // The entry is expiring, or another one has replaced it.
        Err(error) if matches!(error.errno(), Some(Errno::ENOENT | Errno::ETIME | Errno::EBUSY)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Prepares a TCP connection for its packets to pass through conntrack again. Returns its entry if it is
/// still established.
pub fn release(socket: &mut Socket, tuple: &Tuple) -> Result<Option<Entry>, Error> {
    let Some(entry) = find(socket, tuple)? else {
        return Ok(None);
    };

    let seconds = match entry.tcp_state {
        Some(TCP_ESTABLISHED) => {
            let exists = update(socket, &entry, None)?;
            return Ok(if exists { Some(entry) } else { None });
        }
        // The acknowledgement of the first FIN may have bypassed conntrack. It would have set the timeout for
        // half-closed connections, which is an hour on a node.
        Some(TCP_FIN_WAIT | TCP_CLOSE_WAIT) => read_timeout("tcp_timeout_close_wait", 60),
        // The last update raced with the end of the connection.
        Some(TCP_CLOSE) => read_close_timeout().min(entry.seconds_left),
        _ if entry.seconds_left > TIME_WAIT_SECONDS => TIME_WAIT_SECONDS,
        _ => return Ok(None),
    };

    update(socket, &entry, Some(seconds))?;
    Ok(None)
}
