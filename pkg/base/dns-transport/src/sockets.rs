//! The sockets of an address.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use svcnet_handover::Inherited;

/// The socket receive buffer in bytes, enough for a simultaneous burst from all pods of a node.
const RECEIVE_BUFFER: usize = 2 << 20;
const BACKLOG: i32 = 1024;

#[derive(Debug)]
#[non_exhaustive]
pub struct Sockets {
    /// The UDP sockets, at least one. The kernel distributes clients among them (`SO_REUSEPORT`).
    pub udp: Vec<UdpSocket>,
    pub tcp: TcpListener,
}

impl Sockets {
    /// Binds an address for TCP and, `udp_count` times, for UDP. The UDP sockets are in blocking mode.
    ///
    /// TCP comes first and its port is not shared. That stops a second svcnet server, which could otherwise
    /// share the UDP port and take half of the datagrams unnoticed.
    pub fn bind(address: SocketAddr, udp_count: usize) -> io::Result<Self> {
        let tcp = bind_tcp(address)?;
        // With port 0, UDP uses the port that the kernel chose for TCP.
        let address = tcp.local_addr()?;
        let udp = (0..udp_count.max(1))
            .map(|_| bind_udp(address))
            .collect::<io::Result<_>>()?;
        Ok(Self { udp, tcp })
    }

    /// Binds an address for TCP and once for UDP. Fails if another program uses either port, even one that
    /// offers to share it.
    pub fn bind_exclusive(address: SocketAddr) -> io::Result<Self> {
        let tcp = bind_tcp(address)?;
        let address = tcp.local_addr()?;
        let udp = UdpSocket::bind(address)?;
        Ok(Self { udp: vec![udp], tcp })
    }

    /// Takes the previous process's sockets of an address, if it had both protocols.
    pub fn claim(inherited: &mut Inherited, address: SocketAddr) -> Option<Self> {
        let udp = inherited.claim(Type::DGRAM, address);
        let tcp = inherited.claim(Type::STREAM, address).pop()?;
        if udp.is_empty() {
            return None;
        }

        Some(Self {
            udp: udp.into_iter().map(Into::into).collect(),
            tcp: tcp.into(),
        })
    }
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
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

fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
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
