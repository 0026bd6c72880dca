//! A socket filter that makes a TCP listener ignore new connections to one address.

use std::net::IpAddr;

use socket2::SockFilter;

const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const ACCEPT: u32 = u32::MAX;
const DROP: u32 = 0;
/// SKF_NET_OFF. Plain offsets are relative to the TCP header.
const IP_HEADER: u32 = 0xfff0_0000;
const TCP_FLAGS: u32 = 13;
const SYN: u32 = 0x02;
const ACK: u32 = 0x10;

struct HeaderLayout {
    /// The first byte, masked to its upper four bits.
    version: u32,
    source_offset: u32,
    destination_offset: u32,
}

const IPV4: HeaderLayout = HeaderLayout {
    version: 0x40,
    source_offset: 12,
    destination_offset: 16,
};
const IPV6: HeaderLayout = HeaderLayout {
    version: 0x60,
    source_offset: 8,
    destination_offset: 24,
};

/// A classic BPF program that drops each SYN to `address`. It accepts those whose source is `address` too:
/// such a client is on this host, and could not retransmit once the address is gone.
pub(super) fn syn_filter(address: IpAddr) -> Vec<SockFilter> {
    let (header, octets) = match address {
        IpAddr::V4(address) => (IPV4, address.octets().to_vec()),
        IpAddr::V6(address) => (IPV6, address.octets().to_vec()),
    };

    let mut program = Vec::new();
    program.extend(require(LOAD_BYTE, TCP_FLAGS, SYN | ACK, SYN, ACCEPT));
    program.extend(require(LOAD_BYTE, IP_HEADER, 0xf0, header.version, ACCEPT));
    for (start, otherwise) in [(header.destination_offset, ACCEPT), (header.source_offset, DROP)] {
        for (index, word) in (0..).zip(octets.as_chunks().0) {
            let offset = IP_HEADER + start + 4 * index;
            let word = u32::from_be_bytes(*word);
            program.extend(require(LOAD_WORD, offset, u32::MAX, word, otherwise));
        }
    }
    program.push(SockFilter::new(RETURN, 0, 0, ACCEPT));
    program
}

/// Instructions that continue if a masked field has the value, and otherwise return a verdict.
fn require(load: u16, offset: u32, mask: u32, value: u32, otherwise: u32) -> [SockFilter; 4] {
    [
        SockFilter::new(load, 0, 0, offset),
        SockFilter::new(AND, 0, 0, mask),
        SockFilter::new(JUMP_EQUAL, 1, 0, value),
        SockFilter::new(RETURN, 0, 0, otherwise),
    ]
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{SocketAddr, TcpListener};
    use std::time::Duration;

    use socket2::{Domain, SockRef, Socket, Type};
    use svcnet_netlink::Rtnl;
    use svcnet_netlink::addr::Address;
    use svcnet_netlink::netns::NetNs;

    use super::*;

    const LOOPBACK_INDEX: u32 = 1;

    fn connect(from: IpAddr, to: IpAddr, timeout: Duration) -> Result<(), ErrorKind> {
        let to = SocketAddr::new(to, 6443);
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::new(from, 0).into()).unwrap();
        let connected = socket.connect_timeout(&to.into(), timeout);
        connected.map_err(|error| error.kind())
    }

    fn check(filtered: IpAddr, other: IpAddr) {
        let mut rtnl = Rtnl::open().unwrap();
        rtnl.set_loopback_up().unwrap();
        for address in [filtered, other] {
            let link = LOOPBACK_INDEX;
            let net = address.into();
            rtnl.replace_address(Address { link, net }).unwrap();
        }

        let listener = TcpListener::bind("[::]:6443").unwrap();
        SockRef::from(&listener)
            .attach_filter(&syn_filter(filtered))
            .unwrap();

        let long_timeout = Duration::from_secs(30);
        assert_eq!(connect(filtered, other, long_timeout), Ok(()));
        assert_eq!(connect(filtered, filtered, long_timeout), Ok(()));
        let short_timeout = Duration::from_millis(100);
        assert_eq!(connect(other, filtered, short_timeout), Err(ErrorKind::TimedOut));

        SockRef::from(&listener).detach_filter().unwrap();
        assert_eq!(connect(other, filtered, long_timeout), Ok(()));
    }

    #[test]
    fn only_connections_from_elsewhere_to_the_address_are_held_back() {
        for (filtered, other) in [("192.0.2.10", "192.0.2.1"), ("fd00::10", "fd00::1")] {
            NetNs::unnamed()
                .unwrap()
                .run(|| check(filtered.parse().unwrap(), other.parse().unwrap()))
                .unwrap();
        }
    }
}
