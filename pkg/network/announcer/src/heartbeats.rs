//! The socket for heartbeats.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;

/// The receive buffer size, enough for the lists of many peers at once.
const RECEIVE_BUFFER: usize = 1 << 20;
/// Class 6, "internetwork control", so that full queues do not delay heartbeats.
const TRAFFIC_CLASS: u32 = 0xc0;

pub(crate) struct HeartbeatSocket {
    address: SocketAddr,
    socket: UdpSocket,
}

impl HeartbeatSocket {
    pub(crate) fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        // The node may not have the address yet, or may temporarily lose it.
        if address.is_ipv4() {
            socket.set_freebind_v4(true)?;
            socket.set_tos_v4(TRAFFIC_CLASS)?;
        } else {
            socket.set_freebind_v6(true)?;
            socket.set_only_v6(true)?;
            socket.set_tclass_v6(TRAFFIC_CLASS)?;
        }

        socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
        socket.bind(&address.into())?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { address, socket })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends a datagram without waiting for buffer space, as a late heartbeat is useless. This bypasses
    /// tokio, whose sockets refuse to send before they have been polled once.
    pub(crate) fn send(&self, data: &[u8], peer: IpAddr) -> io::Result<()> {
        let target = SocketAddr::new(peer, self.address.port());
        SockRef::from(&self.socket)
            .send_to(data, &target.into())
            .map(drop)
    }
}

/// Returns the length and sender of the next datagram. Without a socket, waits forever.
pub(crate) async fn receive(socket: Option<&HeartbeatSocket>, buffer: &mut [u8]) -> (usize, IpAddr) {
    let Some(heartbeats) = socket else {
        return std::future::pending().await;
    };

    loop {
        // Errors are ICMP replies to earlier heartbeats, from peers that are not up yet.
        if let Ok((length, from)) = heartbeats.socket.recv_from(buffer).await {
            return (length, from.ip());
        }
    }
}
