//! The listening ports of this host (listening TCP sockets and unconnected UDP sockets), and their clients.
//! Constants are from `include/uapi/linux/sock_diag.h`, `inet_diag.h` and `include/net/tcp_states.h`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use netlink_sys::protocols::NETLINK_SOCK_DIAG;

use crate::exchange::Exchange;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_DUMP: u16 = 0x300;
const TCP_LISTEN: u32 = 10;
/// The state of an unconnected UDP socket.
const TCP_CLOSE: u32 = 7;
/// ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT, LAST_ACK and CLOSING: the peer has not acknowledged a FIN.
const UNFINISHED_STATES: u32 = (1 << 1) | (1 << 3) | (1 << 4) | (1 << 8) | (1 << 9) | (1 << 11);
/// `struct inet_diag_msg` up to the end of `idiag_inode`.
const MESSAGE_LENGTH: usize = 72;
const HEADER_LENGTH: usize = 16;
/// `struct inet_diag_req_v2`
const REQUEST_LENGTH: usize = 56;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Listener {
    pub protocol: Protocol,
    pub port: u16,
    /// As in `/proc/PID/fd`.
    pub inode: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("list listening sockets: {0}")]
pub struct Error(String);

/// The listening sockets of the calling thread's network namespace, on any address.
pub fn list() -> Result<BTreeSet<Listener>, Error> {
    let mut socket = Exchange::open(NETLINK_SOCK_DIAG).map_err(|error| Error(error.to_string()))?;
    let mut found = BTreeSet::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let (number, state) = match protocol {
                Protocol::Tcp => (libc::IPPROTO_TCP, TCP_LISTEN),
                Protocol::Udp => (libc::IPPROTO_UDP, TCP_CLOSE),
            };

            let mut request = request(family, number, 1 << state);
            // An inconsistent list is good enough: callers poll.
            socket
                .dump_once(&mut request, |message| {
                    if let Some(listener) = read(message.body, protocol) {
                        found.insert(listener);
                    }
                })
                .map_err(|failure| {
                    let (error, detail) = failure.into_parts();
                    Error(detail.unwrap_or_else(|| error.to_string()))
                })?;
        }
    }

    Ok(found)
}

/// The peers of the TCP connections to `local` that may still send a request or receive data. This includes
/// handshakes, connections that wait to be accepted, and closed sockets with unacknowledged data.
pub fn clients_of(local: SocketAddr) -> Result<BTreeSet<SocketAddr>, Error> {
    let mut socket = Exchange::open(NETLINK_SOCK_DIAG).map_err(|error| Error(error.to_string()))?;
    let mut found = BTreeSet::new();
    // IPv6 sockets accept IPv4 too.
    for family in [libc::AF_INET, libc::AF_INET6] {
        let mut request = request(family, libc::IPPROTO_TCP, UNFINISHED_STATES);
        socket
            .dump_once(&mut request, |message| {
                if let Some(peer) = client(message.body, local) {
                    found.insert(peer);
                }
            })
            .map_err(|failure| {
                let (error, _) = failure.into_parts();
                Error(error.to_string())
            })?;
    }

    Ok(found)
}

/// The peer in a `struct inet_diag_msg`, if the connection's own end is `local`.
fn client(body: &[u8], local: SocketAddr) -> Option<SocketAddr> {
    let is_ipv4 = i32::from(*body.first()?) == libc::AF_INET;
    let own = endpoint(is_ipv4, body.get(8..)?, body.get(4..)?)?;

    if own != local {
        return None;
    }
    endpoint(is_ipv4, body.get(24..)?, body.get(6..)?)
}

fn endpoint(is_ipv4: bool, address: &[u8], port: &[u8]) -> Option<SocketAddr> {
    let address = if is_ipv4 {
        IpAddr::from(*address.first_chunk::<4>()?)
    } else {
        IpAddr::from(*address.first_chunk::<16>()?)
    };
    let port = u16::from_be_bytes(*port.first_chunk()?);
    Some(SocketAddr::new(address.to_canonical(), port))
}

/// `states` has one bit for each state.
fn request(family: i32, protocol: i32, states: u32) -> Vec<u8> {
    let length = HEADER_LENGTH + REQUEST_LENGTH;
    let mut bytes = Vec::with_capacity(length);

    bytes.extend(u32::try_from(length).unwrap_or_default().to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    // The sequence number is set when it is sent.
    bytes.extend([0; 8]);
    bytes.extend([family, protocol].map(|n| u8::try_from(n).unwrap_or_default()));
    bytes.extend([0; 2]);
    bytes.extend(states.to_ne_bytes());

    bytes.resize(length, 0);
    bytes
}

fn read(body: &[u8], protocol: Protocol) -> Option<Listener> {
    let message: &[u8; MESSAGE_LENGTH] = body.first_chunk()?;
    let port = u16::from_be_bytes([message[4], message[5]]);
    if port == 0 {
        return None;
    }

    let inode = u32::from_ne_bytes([message[68], message[69], message[70], message[71]]);
    Some(Listener {
        protocol,
        port,
        inode,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::path::Path;

    use super::*;

    fn contains(listeners: &BTreeSet<Listener>, protocol: Protocol, address: SocketAddr) -> bool {
        listeners
            .iter()
            .any(|listener| listener.protocol == protocol && listener.port == address.port())
    }

    fn socket_inode(descriptor: &Path) -> Option<u32> {
        let target = std::fs::read_link(descriptor).ok()?;
        let number = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        number.parse().ok()
    }

    #[test]
    fn clients_are_listed_before_they_are_accepted() {
        for address in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let bound = listener.local_addr().unwrap();
            let local = SocketAddr::new(bound.ip().to_canonical(), bound.port());
            assert_eq!(clients_of(local).unwrap(), BTreeSet::new());

            let client = TcpStream::connect(local).unwrap();
            let expected = BTreeSet::from([client.local_addr().unwrap()]);
            assert_eq!(clients_of(local).unwrap(), expected);
        }
    }

    #[test]
    fn listening_sockets_are_listed() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let tcp6 = TcpListener::bind("[::1]:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let connected = UdpSocket::bind("127.0.0.1:0").unwrap();
        connected.connect(udp.local_addr().unwrap()).unwrap();
        let client = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();

        let all = list().unwrap();

        assert!(contains(&all, Protocol::Tcp, tcp.local_addr().unwrap()));
        assert!(contains(&all, Protocol::Tcp, tcp6.local_addr().unwrap()));
        assert!(contains(&all, Protocol::Udp, udp.local_addr().unwrap()));
        assert!(!contains(&all, Protocol::Udp, connected.local_addr().unwrap()));
        assert!(!contains(&all, Protocol::Tcp, client.local_addr().unwrap()));

        let own_inodes: Vec<u32> = std::fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .filter_map(|entry| socket_inode(&entry.path()))
            .collect();
        assert!(
            all.iter()
                .any(|listener| listener.protocol == Protocol::Tcp && own_inodes.contains(&listener.inode)),
            "our own socket is listed with its inode"
        );
    }
}
