//! The listening ports of this host (listening TCP sockets and unconnected UDP sockets), and their clients.

use std::collections::BTreeSet;
use std::net::SocketAddr;

pub use crate::socket_table::Protocol;
use crate::socket_table::{self, Entry};

/// ESTABLISHED, SYN_RECV, FIN_WAIT1, CLOSE_WAIT, LAST_ACK and CLOSING: the peer has not acknowledged a FIN.
const UNFINISHED_STATES: u32 = (1 << 1) | (1 << 3) | (1 << 4) | (1 << 8) | (1 << 9) | (1 << 11);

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
    let mut found = BTreeSet::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for Entry { local, inode, .. } in read(protocol, protocol.listening_states())? {
            let port = local.port();
            if port != 0 {
                found.insert(Listener {
                    protocol,
                    port,
                    inode,
                });
            }
        }
    }

    Ok(found)
}

/// The peers of the TCP connections to `local` that may still send a request or receive data. This includes
/// handshakes, connections that wait to be accepted, and closed sockets with unacknowledged data.
pub fn clients_of(local: SocketAddr) -> Result<BTreeSet<SocketAddr>, Error> {
    let connections = read(Protocol::Tcp, UNFINISHED_STATES)?;
    Ok(connections
        .iter()
        .filter(|entry| entry.local == local)
        .map(|entry| entry.peer)
        .collect())
}

fn read(protocol: Protocol, states: u32) -> Result<Vec<Entry>, Error> {
    socket_table::read(protocol, states).map_err(|error| Error(error.to_string()))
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
