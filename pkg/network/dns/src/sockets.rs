//! Binds the sockets of an address.

use std::io;
use std::net::SocketAddr;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};

/// The socket receive buffer in bytes, enough for a simultaneous burst from all pods of a node.
const RECEIVE_BUFFER: usize = 2 << 20;
const BACKLOG: i32 = 1024;

#[derive(Debug)]
pub(crate) struct Sockets {
    pub(crate) udp: Vec<std::net::UdpSocket>,
    pub(crate) tcp: std::net::TcpListener,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error("{address} is in use{}", describe_holders(processes))]
    Busy {
        address: SocketAddr,
        /// Processes that may be the cause.
        processes: Vec<ListeningProcess>,
    },
    #[error("this host does not have the address {0}")]
    NoAddress(SocketAddr),
    #[error("cannot listen on {address}: {error}")]
    Other { address: SocketAddr, error: io::Error },
}

impl BindError {
    fn new(address: SocketAddr, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::AddrInUse => Self::Busy {
                address,
                processes: listening_processes(address),
            },
            io::ErrorKind::AddrNotAvailable => Self::NoAddress(address),
            _ => Self::Other { address, error },
        }
    }
}

fn describe_holders(processes: &[ListeningProcess]) -> String {
    if processes.is_empty() {
        return " by an unknown process".to_string();
    }
    let names: Vec<String> = processes.iter().map(ToString::to_string).collect();
    format!(" by {}", names.join(" and "))
}

/// Binds an address for TCP and, `threads` times, for UDP.
///
/// TCP comes first and its port is not shared. That stops a second svcnet server, which could otherwise share
/// the UDP port and take half of the datagrams unnoticed.
pub(crate) fn bind(address: SocketAddr, threads: usize) -> Result<Sockets, BindError> {
    try_bind(address, threads).map_err(|error| BindError::new(address, error))
}

fn try_bind(address: SocketAddr, threads: usize) -> io::Result<Sockets> {
    let tcp = tcp(address)?;
    // With port 0, UDP uses the port that the kernel chose for TCP.
    let address = tcp.local_addr()?;
    let udp = (0..threads.max(1))
        .map(|_| udp(address))
        .collect::<io::Result<_>>()?;
    Ok(Sockets { udp, tcp })
}

fn tcp(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        Some(Protocol::TCP),
    )?;

    // Allow binding while connections of an earlier process are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn udp(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_port(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    // Root may exceed net.core.rmem_max.
    if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
        _ = socket.set_recv_buffer_size(RECEIVE_BUFFER);
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_bound_once_and_the_error_names_the_holder() {
        let first = bind("127.0.0.1:0".parse().unwrap(), 2).unwrap();
        let address = first.tcp.local_addr().unwrap();
        assert_eq!(first.udp.len(), 2);
        assert!(
            first
                .udp
                .iter()
                .all(|socket| socket.local_addr().unwrap() == address)
        );
        let Err(error) = bind(address, 2) else {
            panic!("bound twice")
        };
        let expected = format!("(pid {}, {address}/tcp)", std::process::id());
        assert!(
            error.to_string().starts_with(&format!("{address} is in use by ")),
            "{error}"
        );
        assert!(error.to_string().contains(&expected), "{error}");
        drop(first);
        assert!(bind(address, 1).is_ok());
    }

    #[test]
    fn an_address_of_another_host_is_reported() {
        let Err(error) = bind("192.0.2.1:0".parse().unwrap(), 1) else {
            panic!("bound")
        };
        assert_eq!(
            error.to_string(),
            "this host does not have the address 192.0.2.1:0"
        );
    }
}
