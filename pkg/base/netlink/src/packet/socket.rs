//! AF_PACKET sockets for one link and protocol each.

use std::io;
use std::mem;

use socket2::{Domain, SockAddr, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// ARP for IPv4, broadcast or addressed to this host.
    Arp,
    /// Neighbour solicitations and advertisements of IPv6.
    Ndp,
}

#[derive(Debug, thiserror::Error)]
#[error("packet socket on link {index}: {step}: {source}")]
pub struct Error {
    pub index: u32,
    pub step: &'static str,
    pub source: io::Error,
}

impl Error {
    fn new(index: u32, step: &'static str, source: io::Error) -> Self {
        Self { index, step, source }
    }
}

/// A socket in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct LinkSocket {
    socket: AsyncFd<Socket>,
    index: u32,
}

impl LinkSocket {
    /// Needs CAP_NET_RAW and a tokio runtime.
    pub fn open(index: u32, protocol: Protocol) -> Result<Self, Error> {
        Self::open_filtered(index, protocol.ethertype(), &protocol.filter())
    }

    /// Like [`open`](Self::open), for all frames of another protocol that are addressed to this host or
    /// broadcast.
    pub fn open_ethertype(index: u32, ethertype: u16) -> Result<Self, Error> {
        Self::open_filtered(index, ethertype, &filter(PACKET_BROADCAST, &[]))
    }

    fn open_filtered(index: u32, ethertype: u16, filter: &[SockFilter]) -> Result<Self, Error> {
        // With protocol 0 the socket receives nothing until it has its filter and is bound to its link.
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)
            .map_err(|error| Error::new(index, "create", error))?;
        socket
            .attach_filter(filter)
            .map_err(|error| Error::new(index, "filter", error))?;

        let address = link_address(index, ethertype).map_err(|error| Error::new(index, "address", error))?;
        socket
            .bind(&address)
            .map_err(|error| Error::new(index, "bind", error))?;

        // SAFETY: the socket owns its file descriptor, always returns the same one, and stays in the
        // AsyncFd until both are dropped.
        let socket = unsafe { AsyncFd::register(socket) }
            .map_err(|error| Error::new(index, "register", error.into()))?;
        Ok(Self { socket, index })
    }

    pub fn index(&self) -> u32 {
        self.index
    }

    /// Waits for a frame, truncates it to the buffer, and returns its length. It keeps waiting while the link
    /// is down, and forever after the link is deleted.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        use std::io::Read as _;
        loop {
            let read = self.socket.async_io(Interest::READABLE, |socket| {
                let mut socket: &Socket = socket;
                socket.read(buffer)
            });
            match read.await {
                // Reported once after the link has gone down.
                Err(error) if error.raw_os_error() == Some(libc::ENETDOWN) => {}
                result => return result,
            }
        }
    }

    /// Sends a frame with its Ethernet header. Never waits: a link with a full queue drops the frame.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.socket.get_ref().send(frame).map(drop)
    }
}

impl Protocol {
    fn ethertype(self) -> u16 {
        match self {
            Self::Arp => 0x0806,
            Self::Ndp => 0x86dd,
        }
    }

    fn filter(self) -> Vec<SockFilter> {
        match self {
            // Ignores multicast ARP, as MetalLB does.
            Self::Arp => filter(
                PACKET_BROADCAST,
                &[
                    // The EtherType, hardware type, protocol type, and the lengths of both addresses.
                    FieldMatch::half(12, &[0x0806]),
                    FieldMatch::half(14, &[1]),
                    FieldMatch::half(16, &[0x0800]),
                    FieldMatch::half(18, &[0x0604]),
                ],
            ),
            Self::Ndp => filter(
                PACKET_MULTICAST,
                &[
                    // The EtherType, next header (ICMPv6), and type (solicitation or advertisement).
                    FieldMatch::half(12, &[0x86dd]),
                    FieldMatch::byte(20, &[58]),
                    FieldMatch::byte(54, &[135, 136]),
                ],
            ),
        }
    }
}

// Values of `skb->pkt_type`: 0 for frames to this host, 1 broadcast, 2 multicast, 3 to other hosts (or of
// VLANs without a link here), 4 outgoing.
const PACKET_BROADCAST: u32 = 1;
const PACKET_MULTICAST: u32 = 2;
/// SKF_AD_OFF + SKF_AD_PKTTYPE: `skb->pkt_type` in classic BPF.
const PACKET_TYPE_AT: u32 = 0xffff_f000 + 4;
const HALF: u16 = 0x28;
const BYTE: u16 = 0x30;

/// Requires the field at an offset in the frame to have one of the values.
struct FieldMatch {
    /// The BPF instruction that loads the field.
    load: u16,
    offset: u32,
    values: &'static [u32],
}

impl FieldMatch {
    fn byte(offset: u32, values: &'static [u32]) -> Self {
        Self {
            load: BYTE,
            offset,
            values,
        }
    }

    fn half(offset: u32, values: &'static [u32]) -> Self {
        Self {
            load: HALF,
            offset,
            values,
        }
    }
}

/// A classic BPF program that accepts a frame if its packet type is at most `type_max` and all fields match.
fn filter(type_max: u32, fields: &[FieldMatch]) -> Vec<SockFilter> {
    const JUMP_GREATER: u16 = 0x25;
    const JUMP_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    let tests: usize = fields.iter().map(|field| 1 + field.values.len()).sum();
    // Both returns are at the end. Jumps are relative to the next instruction.
    let length = 2 + tests;
    let mut program = vec![
        SockFilter::new(BYTE, 0, 0, PACKET_TYPE_AT),
        SockFilter::new(JUMP_GREATER, jump_offset(length - 1), 0, type_max),
    ];

    for &FieldMatch { load, offset, values } in fields {
        program.push(SockFilter::new(load, 0, 0, offset));
        for (i, &value) in values.iter().enumerate() {
            let left = values.len() - 1 - i;
            let to_next = jump_offset(left);
            let otherwise = if left == 0 {
                jump_offset(length - program.len())
            } else {
                0
            };
            program.push(SockFilter::new(JUMP_EQUAL, to_next, otherwise, value));
        }
    }

    program.push(SockFilter::new(RETURN, 0, 0, 0xffff));
    program.push(SockFilter::new(RETURN, 0, 0, 0));
    program
}

fn jump_offset(instructions: usize) -> u8 {
    u8::try_from(instructions).unwrap_or(u8::MAX)
}

fn link_address(index: u32, ethertype: u16) -> io::Result<SockAddr> {
    let index = i32::try_from(index).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: the storage is zeroed and, as `sockaddr_storage`, large and aligned enough for every address
    // family; the family and the length that are left in it are those of a `sockaddr_ll`.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let link = &mut *storage.cast::<libc::sockaddr_ll>();
            link.sll_family = libc::AF_PACKET as u16;
            link.sll_protocol = ethertype.to_be();
            link.sll_ifindex = index;
            *length = mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    }?;
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_have_the_expected_length() {
        // 2 for the packet type, 2 for each field, 1 more for a second value, 2 returns.
        assert_eq!(Protocol::Arp.filter().len(), 2 + 8 + 2);
        assert_eq!(Protocol::Ndp.filter().len(), 2 + 7 + 2);
    }
}
