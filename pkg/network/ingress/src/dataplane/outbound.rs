//! Sockets for connections to endpoints.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::SockRef;
use tokio::net::TcpSocket;

/// A socket for a connection to an address, bound to the source address that other nodes accept.
pub(super) fn socket(destination: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpSocket> {
    let socket = match destination {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    if let Some(source) = source {
        // The source address is not assigned to any interface. For IPv4, its local route is sufficient.
        if source.is_ipv6() {
            SockRef::from(&socket).set_freebind_v6(true)?;
        }
        socket.bind(SocketAddr::new(source, 0))?;
    }

    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_without_a_link_can_be_used() {
        let destination = "[fd00::1]:80".parse().unwrap();
        let source = "fd00::ffff".parse().unwrap();

        let socket = socket(destination, Some(source)).unwrap();
        assert_eq!(socket.local_addr().unwrap().ip(), source);
    }
}
