//! TCP listeners whose address families do not depend on `net.ipv6.bindv6only`.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

const BACKLOG: i32 = 1024;

/// Listens on an address; `::` includes IPv4, as in Go. Needs a tokio runtime.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    listen_beside(address, &[])
}

/// Like [`listen`], but `::` is IPv6-only if one of the `others` uses the same port for IPv4: the kernel
/// would reject one of the two.
pub fn listen_beside(address: SocketAddr, others: &[SocketAddr]) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        let has_ipv4 = |other: &SocketAddr| other.is_ipv4() && other.port() == address.port();
        socket.set_only_v6(others.iter().any(has_ipv4))?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Like [`listen`], but `0.0.0.0` includes IPv6 too, if the kernel has it.
pub fn listen_dual_stack(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip().is_unspecified() {
        match listen((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    listen(address)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::netns::NetNs;
    use crate::{Rtnl, sysctl};

    /// Whether port 80 answers on IPv4 and on IPv6, which must not depend on the sysctl.
    fn families(open: impl Fn() -> Vec<TcpListener> + Sync) -> [bool; 2] {
        let with = |bindv6only| {
            let inside = || {
                Rtnl::open().unwrap().set_loopback_up().unwrap();
                sysctl::set("net/ipv6/bindv6only", bindv6only).unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_io()
                    .build()
                    .unwrap();
                let _entered = runtime.enter();
                let _listeners = open();
                ["127.0.0.1:80", "[::1]:80"].map(|address| TcpStream::connect(address).is_ok())
            };
            NetNs::unnamed().unwrap().run(inside).unwrap()
        };
        let answers = with("0");
        assert_eq!(answers, with("1"));
        answers
    }

    #[test]
    fn the_families_of_a_listener_do_not_depend_on_bindv6only() {
        let both = ["0.0.0.0:80", "[::]:80"].map(|address| address.parse().unwrap());
        let [v4, v6] = both;
        assert_eq!(families(|| vec![listen(v4).unwrap()]), [true, false]);
        assert_eq!(families(|| vec![listen(v6).unwrap()]), [true, true]);
        assert_eq!(families(|| vec![listen_dual_stack(v4).unwrap()]), [true, true]);
        let each = || both.map(|address| listen_beside(address, &both).unwrap()).into();
        assert_eq!(families(each), [true, true]);
    }
}
