//! Router solicitations (RFC 4861, 4.1): the next unsolicited advertisement may take half an hour.

use std::io;
use std::net::{Ipv6Addr, SocketAddrV6};

use socket2::{Domain, Protocol, Socket, Type};

const ROUTER_SOLICITATION: u8 = 133;
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

pub fn routers(link: u32) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.set_multicast_if_v6(link)?;
    // Routers drop solicitations with another hop limit.
    socket.set_multicast_hops_v6(255)?;

    // The kernel computes the checksum.
    let message = [ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    let to = SocketAddrV6::new(ALL_ROUTERS, 0, 0, link);
    socket.send_to(&message, &to.into()).map(drop)
}
