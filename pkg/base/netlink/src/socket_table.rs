//! The TCP and UDP sockets of the calling thread's network namespace.
//!
//! sock_diag filters by state in the kernel, but is a build option for each protocol: Raspberry Pi OS lacks
//! it for UDP. The fallback is /proc/net. Constants are from `include/uapi/linux/sock_diag.h`, `inet_diag.h`
//! and `include/net/tcp_states.h`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use libc::NETLINK_SOCK_DIAG;

use crate::attr;
use crate::exchange::Exchange;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_DUMP: u16 = 0x300;
const TCP_LISTEN: u32 = 10;
/// The state of an unconnected UDP socket.
const TCP_CLOSE: u32 = 7;
const HEADER_LENGTH: usize = 16;
/// `struct inet_diag_req_v2`
const REQUEST_LENGTH: usize = 56;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    pub(crate) fn listening_states(self) -> u32 {
        match self {
            Self::Tcp => 1 << TCP_LISTEN,
            Self::Udp => 1 << TCP_CLOSE,
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) inode: u32,
}

/// Lists the sockets of both families. `states` has one bit for each state.
pub(crate) fn read(protocol: Protocol, states: u32) -> io::Result<Vec<Entry>> {
    /// By protocol. Each request for a missing one would make the kernel run modprobe.
    static LACKS_DIAG: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];

    let lacks_diag = &LACKS_DIAG[protocol as usize];
    if !lacks_diag.load(Ordering::Relaxed) {
        match read_diag(protocol, states) {
            Ok(entries) => return Ok(entries),
            Err(error) => {
                let is_missing = matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EPROTONOSUPPORT));
                lacks_diag.store(is_missing, Ordering::Relaxed);
            }
        }
    }

    read_proc(protocol, states)
}

fn read_diag(protocol: Protocol, states: u32) -> io::Result<Vec<Entry>> {
    let number = match protocol {
        Protocol::Tcp => libc::IPPROTO_TCP,
        Protocol::Udp => libc::IPPROTO_UDP,
    };

    let mut socket = Exchange::open(NETLINK_SOCK_DIAG)?;
    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        // An inconsistent list is good enough: callers poll.
        socket
            .dump_once(&mut request(family, number, states), |message| {
                found.extend(decode(message.body));
            })
            .map_err(|failure| failure.into_parts().0)?;
    }

    Ok(found)
}

/// Decodes a `struct inet_diag_msg`.
fn decode(body: &[u8]) -> Option<Entry> {
    let is_ipv4 = i32::from(*body.first()?) == libc::AF_INET;
    Some(Entry {
        local: endpoint(is_ipv4, body.get(8..)?, body.get(4..)?)?,
        peer: endpoint(is_ipv4, body.get(24..)?, body.get(6..)?)?,
        inode: attr::u32_at(body, 68)?,
    })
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

/// Like [`read`], without loading a module.
pub(crate) fn read_proc(protocol: Protocol, states: u32) -> io::Result<Vec<Entry>> {
    let path = format!("/proc/thread-self/net/{}", protocol.as_str());
    let mut files = vec![File::open(&path)?];
    match File::open(format!("{path}6")) {
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        file => files.push(file?),
    }

    let mut found = Vec::new();
    for file in files {
        for line in BufReader::new(file).lines() {
            found.extend(parse_line(&line?, states));
        }
    }

    Ok(found)
}

fn parse_line(line: &str, states: u32) -> Option<Entry> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let state = u32::from_str_radix(words.get(3)?, 16).ok()?;
    if states & 1u32.checked_shl(state)? == 0 {
        return None;
    }

    Some(Entry {
        local: parse_address(words.get(1)?)?,
        peer: parse_address(words.get(2)?)?,
        inode: words.get(9)?.parse().ok()?,
    })
}

/// Reads `0100007F:0035`, whose words are in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let ip: IpAddr = match ip.len() {
        8 => Ipv4Addr::from(parse_word(ip, 0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (at, chunk) in bytes.as_chunks_mut().0.iter_mut().enumerate() {
                *chunk = parse_word(ip, at * 8)?;
            }
            Ipv6Addr::from(bytes).to_canonical()
        }
        _ => return None,
    };

    Some((ip, port).into())
}

/// Parses eight hexadecimal digits at an offset.
fn parse_word(text: &str, at: usize) -> Option<[u8; 4]> {
    let word = u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?;
    Some(word.to_ne_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::Rtnl;
    use crate::netns::NetNs;

    #[test]
    fn proc_lists_the_same_sockets_as_sock_diag() {
        const ESTABLISHED: u32 = 1 << 1;

        let compare = || {
            Rtnl::open().unwrap().set_loopback_up().unwrap();
            let _sockets = ["127.0.0.1:80", "[::1]:81", "[::ffff:127.0.0.1]:82"].map(|address| {
                let listener = TcpListener::bind(address).unwrap();
                let client = TcpStream::connect(address).unwrap();
                let accepted = listener.accept().unwrap();
                (listener, client, accepted, UdpSocket::bind(address).unwrap())
            });

            for (protocol, states, count) in [
                (Protocol::Tcp, 1 << TCP_LISTEN, 3),
                (Protocol::Tcp, ESTABLISHED, 6),
                (Protocol::Udp, 1 << TCP_CLOSE, 3),
            ] {
                let found = BTreeSet::from_iter(read_proc(protocol, states).unwrap());
                assert_eq!(found.len(), count, "{found:?}");
                assert_eq!(found, BTreeSet::from_iter(read(protocol, states).unwrap()));
            }
        };
        NetNs::unnamed().unwrap().run(compare).unwrap();
    }
}
