//! TCP listeners whose address families do not depend on `net.ipv6.bindv6only`, MD5 signatures, and
//! statistics.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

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
        let has_ipv4 = others
            .iter()
            .any(|other| other.is_ipv4() && other.port() == address.port());
        socket.set_only_v6(has_ipv4)?;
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

/// The number of segments that a connection has retransmitted.
pub fn retransmitted_segments(socket: &impl AsFd) -> io::Result<u32> {
    Ok(info(socket)?.tcpi_total_retrans)
}

/// The maximum payload of the segments that a connection sends, in bytes.
pub fn segment_size(socket: &impl AsFd) -> io::Result<u32> {
    Ok(info(socket)?.tcpi_snd_mss)
}

fn info(socket: &impl AsFd) -> io::Result<libc::tcp_info> {
    // SAFETY: the struct contains only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();

    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes.
    let result = unsafe {
        libc::getsockopt(
            fd,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };

    if result == 0 {
        Ok(info)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Signs all segments to a peer, and drops its unsigned ones (RFC 2385). The key has at most 80 bytes.
pub fn set_md5_key(socket: &impl AsFd, peer: IpAddr, key: &[u8]) -> io::Result<()> {
    // `struct tcp_md5sig` of include/uapi/linux/tcp.h: a `sockaddr_storage`, flags, prefix length, key
    // length, interface, and the key.
    const KEY_LENGTH_AT: usize = 130;
    const KEY_AT: usize = 136;

    let mut option = [0_u8; KEY_AT + libc::TCP_MD5SIG_MAXKEYLEN];
    let family = match peer {
        IpAddr::V4(address) => {
            option[4..8].copy_from_slice(&address.octets());
            libc::AF_INET
        }
        IpAddr::V6(address) => {
            option[8..24].copy_from_slice(&address.octets());
            libc::AF_INET6
        }
    };

    option[..2].copy_from_slice(&(family as u16).to_ne_bytes());

    let Some(field) = option[KEY_AT..].get_mut(..key.len()) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the key is longer than 80 bytes",
        ));
    };
    field.copy_from_slice(key);
    option[KEY_LENGTH_AT..KEY_LENGTH_AT + 2].copy_from_slice(&(key.len() as u16).to_ne_bytes());

    let fd = socket.as_fd().as_raw_fd();
    let length = option.len() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the kernel copies exactly `length` bytes from the buffer.
    let result = unsafe {
        libc::setsockopt(
            fd,
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            option.as_ptr().cast(),
            length,
        )
    };

    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::netns::NetNs;
    use crate::{Rtnl, sysctl};

    /// The address families in which a port accepts connections.
    #[derive(Debug, PartialEq, Eq)]
    struct Families {
        ipv4: bool,
        ipv6: bool,
    }

    const IPV4_ONLY: Families = Families {
        ipv4: true,
        ipv6: false,
    };
    const DUAL_STACK: Families = Families {
        ipv4: true,
        ipv6: true,
    };

    /// Connects to port 80 in a new namespace with this sysctl value.
    fn probe(bindv6only: &str, open: &(impl Fn() -> Vec<TcpListener> + Sync)) -> Families {
        let netns = NetNs::unnamed().unwrap();
        netns
            .run(|| {
                Rtnl::open().unwrap().set_loopback_up().unwrap();
                sysctl::set("net/ipv6/bindv6only", bindv6only).unwrap();

                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_io()
                    .build()
                    .unwrap();
                let _entered = runtime.enter();
                let _listeners = open();

                Families {
                    ipv4: TcpStream::connect("127.0.0.1:80").is_ok(),
                    ipv6: TcpStream::connect("[::1]:80").is_ok(),
                }
            })
            .unwrap()
    }

    /// Like [`probe`], and asserts that the result does not depend on the sysctl.
    fn families(open: impl Fn() -> Vec<TcpListener> + Sync) -> Families {
        let reachable = probe("0", &open);
        assert_eq!(reachable, probe("1", &open));
        reachable
    }

    #[test]
    fn the_families_of_a_listener_do_not_depend_on_bindv6only() {
        let both = ["0.0.0.0:80", "[::]:80"].map(|address| address.parse().unwrap());
        let [v4, v6] = both;

        assert_eq!(families(|| vec![listen(v4).unwrap()]), IPV4_ONLY);
        assert_eq!(families(|| vec![listen(v6).unwrap()]), DUAL_STACK);
        assert_eq!(families(|| vec![listen_dual_stack(v4).unwrap()]), DUAL_STACK);

        let reachable = families(|| both.map(|address| listen_beside(address, &both).unwrap()).into());
        assert_eq!(reachable, DUAL_STACK);
    }
}
