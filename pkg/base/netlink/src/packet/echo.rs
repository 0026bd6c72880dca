//! Echo requests (RFC 792, RFC 4443), and sockets that measure a path: their packets are never fragmented,
//! and they ignore the path MTU that the kernel has learned (`IP_PMTUDISC_PROBE`, ip(7)).

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{ICMPV6, checksum, icmpv6_checksum};
pub use crate::compat::echo::*;

/// Length of an ICMP header.
pub const ICMP_LENGTH: usize = 8;
/// The first bytes of an echo request's data, which identify its reply.
pub const TOKEN_LENGTH: usize = 8;
/// An IPv4 header with options, the ICMP header and the token.
const REPLY_LENGTH: usize = 60 + ICMP_LENGTH + TOKEN_LENGTH;
/// `IPV6_PMTUDISC_PROBE` has the same value.
const IP_PMTUDISC_PROBE: libc::c_int = 3;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMP_ECHO_REPLY: u32 = 0;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u32 = 129;

/// An ICMP echo request of `length` bytes whose data begin with the token. The checksum of IPv6 includes the
/// addresses.
pub fn request(id: u16, token: [u8; TOKEN_LENGTH], length: usize, ends: (IpAddr, IpAddr)) -> Vec<u8> {
    let (source, destination) = ends;

    let mut message = vec![0; length.max(ICMP_LENGTH + TOKEN_LENGTH)];
    message[0] = if destination.is_ipv4() {
        ICMP_ECHO_REQUEST
    } else {
        ICMPV6_ECHO_REQUEST
    };
    message[4..6].copy_from_slice(&id.to_be_bytes());
    message[ICMP_LENGTH..ICMP_LENGTH + TOKEN_LENGTH].copy_from_slice(&token);

    let sum = match (source, destination) {
        (IpAddr::V6(from), IpAddr::V6(to)) => icmpv6_checksum(from, to, &message),
        _ => checksum(&[&message]),
    };
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    message
}

/// An IP packet with an ICMP message, for IPv4 with the flag "don't fragment".
pub fn packet(message: &[u8], ends: (IpAddr, IpAddr)) -> Vec<u8> {
    let mut packet = match ends {
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let [high, low] = length_field(message.len());
            let start = [0x60, 0, 0, 0, high, low, ICMPV6, 64];
            [&start[..], &from.octets(), &to.octets()].concat()
        }
        (from, to) => {
            let [high, low] = length_field(20 + message.len());
            let start = [0x45, 0, high, low, 0, 0, 0x40, 0, 64, 1, 0, 0];
            let mut header = [&start[..], &v4(from).octets(), &v4(to).octets()].concat();

            let sum = checksum(&[&header]).to_be_bytes();
            header[10..12].copy_from_slice(&sum);
            header
        }
    };

    packet.extend(message);
    packet
}

fn length_field(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

fn v4(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(a) => a,
        IpAddr::V6(a) => a.to_ipv4_mapped().unwrap_or(Ipv4Addr::UNSPECIFIED),
    }
}

/// Sends echo requests, and receives all replies with its ID, even if another socket sent the request.
#[derive(Debug)]
pub struct EchoSocket {
    socket: AsyncFd<Socket>,
    v6: bool,
}

impl EchoSocket {
    /// Opens the socket. This needs CAP_NET_RAW and a tokio runtime.
    pub fn open(v6: bool, id: u16) -> io::Result<Self> {
        let (domain, protocol) = if v6 {
            (Domain::IPV6, Protocol::ICMPV6)
        } else {
            (Domain::IPV4, Protocol::ICMPV4)
        };
        let socket = Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(protocol))?;
        socket.attach_filter(&reply_filter(v6, id))?;
        disable_fragmentation(&socket, v6)?;

        // SAFETY: the socket owns its file descriptor, always returns the same one, and stays in the AsyncFd
        // until both are dropped.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(io::Error::from)?;
        Ok(Self { socket, v6 })
    }

    /// Sends an echo request. It fails with EMSGSIZE if the packet exceeds the link's MTU.
    pub fn send(&self, message: &[u8], to: IpAddr) -> io::Result<()> {
        let socket = self.socket.get_ref();
        socket.send_to(message, &SocketAddr::new(to, 0).into()).map(drop)
    }

    /// Waits for a reply, and returns its token.
    pub async fn receive(&self) -> io::Result<[u8; TOKEN_LENGTH]> {
        use std::io::Read as _;
        loop {
            let mut buffer = [0; REPLY_LENGTH];
            let read = self.socket.async_io(Interest::READABLE, |socket| {
                let mut socket: &Socket = socket;
                socket.read(&mut buffer)
            });
            let length = read.await?;

            // The message includes the IPv4 header (raw(7)), but not that of IPv6.
            let header = if self.v6 {
                0
            } else {
                usize::from(buffer[0] & 15) * 4
            };
            let token = buffer[..length].get(header + ICMP_LENGTH..header + ICMP_LENGTH + TOKEN_LENGTH);
            if let Some(token) = token.and_then(|bytes| bytes.try_into().ok()) {
                return Ok(token);
            }
        }
    }
}

/// A UDP socket whose datagrams are never fragmented.
pub fn udp_without_fragmentation(from: IpAddr) -> io::Result<Socket> {
    let from = SocketAddr::new(from, 0);
    let socket = Socket::new(
        Domain::for_address(from),
        Type::DGRAM.nonblocking().cloexec(),
        None,
    )?;

    socket.bind(&from.into())?;
    disable_fragmentation(&socket, from.is_ipv6())?;
    Ok(socket)
}

fn disable_fragmentation(socket: &Socket, v6: bool) -> io::Result<()> {
    let (level, name) = if v6 {
        (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER)
    } else {
        (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER)
    };

    let value = IP_PMTUDISC_PROBE;
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the pointer and length are those of a local number, which the kernel only reads.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), length) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// A classic BPF program that accepts echo replies with this ID. A raw IPv4 socket receives the IP header
/// too, an IPv6 one does not.
fn reply_filter(v6: bool, id: u16) -> Vec<SockFilter> {
    const HEADER_LENGTH_TO_X: u16 = 0xb1;
    const ZERO_TO_X: u16 = 0x01;
    const BYTE_AFTER_X: u16 = 0x50;
    const HALF_AFTER_X: u16 = 0x48;
    const JUMP_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    let reply = if v6 { ICMPV6_ECHO_REPLY } else { ICMP_ECHO_REPLY };
    vec![
        SockFilter::new(if v6 { ZERO_TO_X } else { HEADER_LENGTH_TO_X }, 0, 0, 0),
        SockFilter::new(BYTE_AFTER_X, 0, 0, 0),
        SockFilter::new(JUMP_EQUAL, 0, 3, reply),
        SockFilter::new(HALF_AFTER_X, 0, 0, 4),
        SockFilter::new(JUMP_EQUAL, 0, 1, id.into()),
        SockFilter::new(RETURN, 0, 0, 0xffff),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Rtnl;
    use crate::link::Change;
    use crate::netns::OwnedNetNs;

    #[test]
    fn checksums_match_the_rfc() {
        // This is the example of RFC 1071, section 3.
        assert_eq!(
            !checksum(&[&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]]),
            0xddf2
        );

        let ends = ("10.244.1.0".parse().unwrap(), "10.244.2.0".parse().unwrap());
        let bytes = packet(&request(7, *b"12345678", 100, ends), ends);
        assert_eq!(bytes.len(), 120);
        assert_eq!(checksum(&[&bytes[..20]]), 0);
        assert_eq!(checksum(&[&bytes[20..]]), 0);
    }

    async fn check_echo(loopback: IpAddr) {
        let ends = (loopback, loopback);
        let socket = EchoSocket::open(loopback.is_ipv6(), 7).unwrap();

        for (id, token) in [(8, *b"anothers"), (7, *b"12345678")] {
            socket.send(&request(id, token, 1000, ends), loopback).unwrap();
        }
        let reply = tokio::time::timeout(Duration::from_secs(30), socket.receive())
            .await
            .unwrap();
        assert_eq!(&reply.unwrap(), b"12345678");

        let change = Change {
            mtu: Some(1500),
            ..Change::default()
        };
        Rtnl::open().unwrap().change_link(1, &change).unwrap();

        let oversized = request(7, *b"12345678", 1600, ends);
        let error = socket.send(&oversized, loopback).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE));
    }

    #[test]
    fn replies_carry_the_token_of_the_request() {
        let netns = OwnedNetNs::unique("svcnet-echo").unwrap();
        Rtnl::open_in(&netns).unwrap().set_loopback_up().unwrap();

        netns
            .run(|| {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                for loopback in ["127.0.0.1", "::1"] {
                    runtime.block_on(check_echo(loopback.parse().unwrap()));
                }
            })
            .unwrap();
    }
}
