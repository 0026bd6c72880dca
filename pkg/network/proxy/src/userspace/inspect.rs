//! Inspects relays from outside their process: their local addresses and listening sockets.
//!
//! Only the process itself knows the endpoints of a relay.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::local::LocalFor;

use super::Error;
use super::desired::{Desired, DesiredFrontend, desired_frontend, listen_at};
use super::sockets;
use crate::backend::Difference;
use crate::model::{Frontend, FrontendKey, Protocol};

/// A socket table in the network namespace of the calling thread.
struct SocketTable {
    path: &'static str,
    protocol: Protocol,
}

const SOCKET_TABLES: [SocketTable; 4] = [
    SocketTable {
        path: "/proc/thread-self/net/tcp",
        protocol: Protocol::Tcp,
    },
    SocketTable {
        path: "/proc/thread-self/net/tcp6",
        protocol: Protocol::Tcp,
    },
    SocketTable {
        path: "/proc/thread-self/net/udp",
        protocol: Protocol::Udp,
    },
    SocketTable {
        path: "/proc/thread-self/net/udp6",
        protocol: Protocol::Udp,
    },
];
/// The state of a listening TCP socket in these tables.
const TCP_LISTEN: &str = "0A";
/// The state of an unconnected UDP socket in these tables.
const TCP_CLOSE: &str = "07";

/// The address of a listening socket.
pub type Listening = (Protocol, SocketAddr);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// Addresses made local for relays.
    pub placed: BTreeSet<IpAddr>,
    /// Addresses on the links of this host.
    pub own: BTreeSet<IpAddr>,
    /// Listening sockets of all processes.
    pub listening: BTreeSet<Listening>,
    /// Addresses that still have TCP connections.
    pub connected: BTreeSet<IpAddr>,
}

pub fn observe() -> Result<Observed, Error> {
    let mut links = Rtnl::open()?;
    let own = links.addresses(None)?;
    let mut observed = Observed {
        placed: links.local_addresses(LocalFor::Relays)?.into_iter().collect(),
        own: own.iter().map(|address| address.net.addr()).collect(),
        ..Observed::default()
    };

    for SocketTable { path, protocol } in SOCKET_TABLES {
        let listening_state = if protocol == Protocol::Tcp {
            TCP_LISTEN
        } else {
            TCP_CLOSE
        };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            // The kernel may lack IPv6.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(Error::Sockets(error)),
        };

        for (at, state) in text.lines().skip(1).filter_map(socket) {
            if state == listening_state {
                observed.listening.insert((protocol, at));
            } else if protocol == Protocol::Tcp {
                observed.connected.insert(at.ip());
            }
        }
    }

    Ok(observed)
}

/// Parses address and state from a line of the kernel's socket table (`tcp4_seq_show`), which has a number,
/// the address as words in host byte order, the peer's address, and the state.
fn socket(line: &str) -> Option<(SocketAddr, &str)> {
    let mut words = line.split_whitespace();
    let at = words.nth(1)?;
    let state = words.nth(1)?;
    let (ip, port) = at.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;

    let ip: IpAddr = if ip.len() == 8 {
        Ipv4Addr::from(address_word(ip, 0)?).into()
    } else {
        let mut bytes = [0; 16];
        for (index, chunk) in bytes.as_chunks_mut().0.iter_mut().enumerate() {
            *chunk = address_word(ip, index)?;
        }
        Ipv6Addr::from(bytes).into()
    };

    Some((SocketAddr::new(ip, port), state))
}

/// The bytes of the address's 32-bit word at `index`.
fn address_word(hex: &str, index: usize) -> Option<[u8; 4]> {
    let digits = hex.get(index * 8..index * 8 + 8)?;
    Some(u32::from_str_radix(digits, 16).ok()?.to_ne_bytes())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Place(IpAddr),
    Release(IpAddr),
    Open(FrontendKey),
    /// Closes a socket that has no frontend with endpoints.
    Close(Protocol, SocketAddr),
}

impl Operation {
    fn concerns(&self, key: FrontendKey) -> bool {
        match self {
            Self::Place(ip) | Self::Release(ip) => key.ip() == Some(*ip),
            Self::Open(other) => *other == key,
            Self::Close(protocol, at) => {
                *protocol == key.protocol() && at.port() == key.port() && key.ip() == Some(at.ip())
            }
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Place(ip) => write!(f, "add {ip}"),
            Self::Release(ip) => write!(f, "delete {ip}"),
            Self::Open(key) => write!(f, "open {key}"),
            Self::Close(protocol, at) => write!(f, "close {at} {protocol}"),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Differences {
    pub operations: Vec<Operation>,
    /// Frontends that this mode cannot serve, and why.
    pub impossible: Vec<(FrontendKey, &'static str)>,
}

impl fmt::Display for Differences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for operation in &self.operations {
            writeln!(f, "{operation}")?;
        }
        Ok(())
    }
}

impl Difference for Differences {
    fn len(&self) -> usize {
        self.operations.len()
    }

    fn held(&self, _key: FrontendKey) -> Option<String> {
        Some("a socket is listening; only its process knows the endpoints".into())
    }

    fn impossible(&self) -> &[(FrontendKey, &'static str)] {
        &self.impossible
    }

    /// The operations for a frontend, including the reason if it cannot be served.
    fn of(&self, key: FrontendKey) -> Vec<String> {
        let unsupported = self.impossible.iter().filter(|(other, _)| *other == key);
        let operations = self
            .operations
            .iter()
            .filter(|operation| operation.concerns(key))
            .map(ToString::to_string);
        operations
            .chain(unsupported.map(|(_, reason)| (*reason).to_string()))
            .collect()
    }
}

/// Compares the frontends with the host's sockets. `node_ports` are the CIDRs of the addresses that serve
/// node ports; all addresses if unset.
pub fn diff(
    frontends: impl IntoIterator<Item = Frontend>,
    observed: &Observed,
    pods: &[IpNet],
    node_ports: Option<&[IpNet]>,
) -> Differences {
    let mut desired = Desired::default();
    let node_ports = node_ports.map(|networks| listen_at(networks, observed.own.iter().copied()));
    let node_ports = node_ports.as_deref();
    for frontend in frontends {
        desired.set(frontend.key, Some(desired_frontend(&frontend, pods, node_ports)));
    }

    let mut difference = Differences::default();
    for ip in desired.addresses.keys() {
        if !observed.placed.contains(ip) && !observed.own.contains(ip) {
            difference.operations.push(Operation::Place(*ip));
        }
    }

    let mut listen = BTreeSet::new();
    for (key, frontend) in &desired.frontends {
        match frontend {
            DesiredFrontend::Relay { filter, .. } => {
                let bind_addresses: Vec<Listening> = sockets::bind_addresses(*key, filter)
                    .into_iter()
                    .map(|at| (key.protocol(), at))
                    .collect();
                if !bind_addresses
                    .iter()
                    .all(|address| observed.listening.contains(address))
                {
                    difference.operations.push(Operation::Open(*key));
                }
                listen.extend(bind_addresses);
            }
            DesiredFrontend::Refuse => {}
            DesiredFrontend::Unsupported(reason) => difference.impossible.push((*key, *reason)),
        }
    }

    for &(protocol, at) in &observed.listening {
        // Sockets at other addresses belong to other programs.
        let is_relay = observed.placed.contains(&at.ip()) && !observed.own.contains(&at.ip());
        if is_relay && !listen.contains(&(protocol, at)) {
            difference.operations.push(Operation::Close(protocol, at));
        }
    }

    for ip in &observed.placed {
        if !desired.addresses.contains_key(ip) && !observed.connected.contains(ip) {
            difference.operations.push(Operation::Release(*ip));
        }
    }

    difference
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_parsed_from_proc() {
        let list = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0101600A:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0000000000000000 100 0 0 10 0
   1: 000000FD000000000000000001000000:0035 00000000000000000000000000000000:0000 07 0 0
";
        let found: Vec<_> = list.lines().skip(1).filter_map(socket).collect();
        if cfg!(target_endian = "little") {
            assert_eq!(found[0], ("10.96.1.1:80".parse().unwrap(), "0A"));
            assert_eq!(found[1], ("[fd00::1]:53".parse().unwrap(), "07"));
        }
        assert_eq!(found.len(), 2);
    }
}
