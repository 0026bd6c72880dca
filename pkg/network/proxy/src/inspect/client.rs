//! The kernel's state for a client of a frontend. Both functions read the network namespace of the calling
//! thread, and take the address and port that the client connects to: for a node port, an address of this
//! node.

use std::net::{IpAddr, SocketAddr};

use svcnet_netlink::conntrack;
use svcnet_netlink::ipvs::Virtual;
use svcnet_netlink::nft::{Family, Socket};

use crate::error::Error;
use crate::ipvs;
use crate::model::Protocol;
use crate::nftables;
use crate::proxy_mode::Mode;

/// The endpoint that session affinity has pinned for the client's next connection, or `None` if the proxy
/// will choose one. Always `None` in userspace mode, where only the proxy process has this state.
pub fn affinity_of_client(
    mode: Mode,
    client: IpAddr,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<Option<SocketAddr>, Error> {
    if client.is_ipv4() != to.is_ipv4() {
        return Ok(None);
    }

    match mode {
        Mode::Nftables => {
            let mut socket = Socket::open()?;
            Ok(nftables::affinity::read(&mut socket, client, to, protocol)?)
        }
        Mode::Ipvs => {
            let at = Virtual {
                ip: to.ip(),
                protocol: protocol.number(),
                port: to.port(),
            };
            Ok(ipvs::connections::affinity(client, at)?)
        }
        Mode::Userspace => Ok(None),
    }
}

/// The conntrack entries for the client's connections to that address. The source of an entry's `reply` is
/// the endpoint.
pub fn connections_of_client(
    client: IpAddr,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<Vec<conntrack::Entry>, Error> {
    let mut socket = Socket::open()?;
    let entries = conntrack::list(&mut socket, Family::of(to.ip()), protocol.number(), |entry| {
        entry.original.source.ip() == client && entry.original.destination == to
    })?;
    Ok(entries)
}
