//! Opens the sockets of frontends.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, Type};
use svcnet_netlink::nft::Family;

use super::socket_filter::SocketFilter;
use crate::model::{FrontendKey, Protocol};

/// The listen backlog; the kernel caps it at net.core.somaxconn.
const BACKLOG: i32 = 4096;
/// File descriptors reserved for the rest of the process.
const RESERVED_FILES: u64 = 512;

/// The addresses of a frontend's sockets. Empty if the node has none of the addresses that are configured for
/// node ports.
pub(crate) fn bind_addresses(key: FrontendKey, filter: &SocketFilter) -> Vec<SocketAddr> {
    let family = key.family();
    let at: Vec<IpAddr> = match (key, &filter.at) {
        (FrontendKey::Address { ip, .. }, _) => vec![ip],
        (FrontendKey::NodePort { .. }, Some(at)) => at
            .iter()
            .copied()
            .filter(|ip| Family::of(*ip) == family)
            .collect(),
        (FrontendKey::NodePort { .. }, None) => vec![match family {
            Family::Ip => [0; 4].into(),
            Family::Ip6 => [0; 16].into(),
        }],
    };
    at.into_iter().map(|ip| SocketAddr::new(ip, key.port())).collect()
}

pub(crate) fn kind(key: FrontendKey) -> Type {
    match key.protocol() {
        Protocol::Udp => Type::DGRAM,
        Protocol::Tcp | Protocol::Sctp => Type::STREAM,
    }
}

/// A bound socket, listening if it is TCP. With `freebind` the address need not exist.
pub(crate) fn open(
    key: FrontendKey,
    at: SocketAddr,
    filter: &SocketFilter,
    freebind: bool,
) -> io::Result<Socket> {
    let kind = kind(key);
    let socket = Socket::new(Domain::for_address(at), kind.nonblocking(), None)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
        socket.set_freebind_v6(freebind)?;
    } else {
        socket.set_freebind_v4(freebind)?;
    }

    socket.set_reuse_address(true)?;
    // Needed if a node port equals the port of an address, and for a new socket while the old one is closing.
    socket.set_reuse_port(true)?;
    set_filter(&socket, filter, at.is_ipv6())?;
    socket.bind(&at.into())?;

    if kind == Type::DGRAM {
        // Replies must come from the address that the client sent to.
        if at.is_ipv6() {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }
    } else {
        socket.listen(BACKLOG)?;
    }

    Ok(socket)
}

pub(crate) fn set_filter<'a>(
    socket: impl Into<SockRef<'a>>,
    filter: &SocketFilter,
    ipv6: bool,
) -> io::Result<()> {
    let socket = socket.into();
    match filter.filter(ipv6) {
        Some(filter) => socket.attach_filter(&filter),
        None => match socket.detach_filter() {
            // There was no filter.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        },
    }
}

/// How the open file limit is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) sockets: usize,
    /// TCP connections, with two sockets each.
    pub(crate) connections: usize,
    pub(crate) sessions: usize,
    /// TCP connections that wait for policies to allow them, with one socket each.
    pub(crate) waiting: usize,
}

impl Limits {
    /// Allots half to frontends and a quarter each to TCP and UDP; part of the latter goes to waiting
    /// connections.
    fn of(files: u64) -> Self {
        let quarter = usize::try_from(files.saturating_sub(RESERVED_FILES) / 4).unwrap_or(usize::MAX / 4);
        let waiting = quarter / 10;
        Self {
            sockets: quarter * 2,
            connections: quarter / 2,
            sessions: quarter - waiting,
            waiting,
        }
    }

    /// Raises the limit as far as the kernel allows.
    pub(crate) fn raise() -> Self {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1024, 1024));
        // More sockets would need more memory than such a host has.
        let limit = hard.min(1 << 20);
        if soft < limit && setrlimit(Resource::RLIMIT_NOFILE, limit, hard).is_ok() {
            return Self::of(limit);
        }
        Self::of(soft.min(limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_divided_among_sockets_and_connections() {
        let limits = Limits::of(20_512);
        assert_eq!(
            limits,
            Limits {
                sockets: 10_000,
                connections: 2_500,
                sessions: 4_500,
                waiting: 500,
            }
        );
        assert_eq!(Limits::of(100).sockets, 0);
    }
}
