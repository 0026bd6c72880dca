//! Finds the process that listens on a port, as far as /proc shows it.

use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListeningProcess {
    /// None if the process is in another container, or if we lack the privilege to see it.
    pub pid: Option<u32>,
    pub name: String,
    pub address: SocketAddr,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
}

#[derive(Debug, Clone, Copy)]
enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    /// The state of a listening socket in /proc/net: `TCP_LISTEN`, or `TCP_CLOSE` for an unconnected UDP
    /// socket.
    fn listening_state(self) -> &'static str {
        match self {
            Self::Tcp => "0A",
            Self::Udp => "07",
        }
    }
}

impl fmt::Display for ListeningProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            address,
            protocol,
            ..
        } = self;
        match self.pid {
            Some(pid) => write!(f, "{name} (pid {pid}, {address}/{protocol})"),
            None => write!(f, "an unknown process ({address}/{protocol})"),
        }
    }
}

impl ListeningProcess {
    pub fn is_tcp(&self) -> bool {
        self.protocol == Transport::Tcp.as_str()
    }

    pub fn is_udp(&self) -> bool {
        self.protocol == Transport::Udp.as_str()
    }

    /// Whether the process runs this binary: another agent, or a predecessor that is shutting down.
    pub fn is_this_program(&self) -> bool {
        fs::read_to_string("/proc/self/comm").is_ok_and(|name| name.trim() == self.name)
    }
}

/// The processes whose listeners conflict with this address: on the same port, the addresses are equal or one
/// is the wildcard address.
pub fn listening_processes(target: SocketAddr) -> Vec<ListeningProcess> {
    let files = [
        ("tcp", Transport::Tcp),
        ("tcp6", Transport::Tcp),
        ("udp", Transport::Udp),
        ("udp6", Transport::Udp),
    ];

    let mut found = Vec::new();
    for (file, protocol) in files {
        let Ok(text) = fs::read_to_string(format!("/proc/thread-self/net/{file}")) else {
            continue;
        };

        for (address, inode) in text.lines().filter_map(|line| listener(line, protocol)) {
            let overlaps =
                address.ip() == target.ip() || address.ip().is_unspecified() || target.ip().is_unspecified();
            if address.port() != target.port() || !overlaps {
                continue;
            }

            let (pid, name) = owner(inode).unzip();
            let process = ListeningProcess {
                pid,
                name: name.unwrap_or_default(),
                address,
                protocol: protocol.as_str(),
            };
            if !found.contains(&process) {
                found.push(process);
            }
        }
    }

    found
}

/// The local address and the inode in a line of /proc/net/{tcp,udp}{,6}, if the socket listens.
fn listener(line: &str, protocol: Transport) -> Option<(SocketAddr, u64)> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    if *words.get(3)? != protocol.listening_state() {
        return None;
    }

    let address = parse_address(words.get(1)?)?;
    let inode = words.get(9)?.parse().ok()?;
    Some((address, inode))
}

/// Reads `0100007F:0035`, whose words are in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let ip: IpAddr = match ip.len() {
        8 => Ipv4Addr::from(parse_word(ip, 0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (at, chunk) in bytes.chunks_exact_mut(4).enumerate() {
                chunk.copy_from_slice(&parse_word(ip, at * 8)?);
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

fn owner(inode: u64) -> Option<(u32, String)> {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let all = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|process| process.file_name().to_str()?.parse().ok());

    // Periodic checks usually find this process's own listeners, and then read no other process.
    let pid = std::iter::once(std::process::id())
        .chain(all)
        .find(|pid| has_open(*pid, &socket))?;

    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some((pid, name.trim().to_string()))
}

/// Does not follow the links, because another descriptor may be on a network file system that hangs.
fn has_open(pid: u32, socket: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_on_a_port_is_found() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let socket = std::net::TcpListener::bind(address).unwrap();
            let address = socket.local_addr().unwrap();
            let found = listening_processes(address);
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!(found[0].pid, Some(std::process::id()));
            assert_eq!(found[0].protocol, "tcp");

            let socket = std::net::UdpSocket::bind((address.ip(), 0)).unwrap();
            let found = listening_processes(socket.local_addr().unwrap());
            assert_eq!(found[0].pid, Some(std::process::id()));
            assert_eq!(found[0].protocol, "udp");

            let any = (Ipv4Addr::UNSPECIFIED, socket.local_addr().unwrap().port()).into();
            assert!(listening_processes(any).contains(&found[0]));
        }
    }
}
