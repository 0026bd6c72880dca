//! Deletes the connections that an address had before an isolated pod got it. Policies match the client of a
//! connection, so the pod would otherwise receive the replies to its predecessor, and could reply to clients.

use std::net::IpAddr;

use svcnet_model::types::Protocol;
use svcnet_netlink::conntrack::{self, Entry};
use svcnet_netlink::nft::{Error, Family, Socket};

/// Deletes the connections of these addresses. A dump of the conntrack table takes milliseconds, so there is
/// only one for each address family.
pub(crate) fn delete(socket: &mut Socket, addresses: &[IpAddr]) -> Result<(), Error> {
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(Protocol::number);
    for family in [Family::Ip, Family::Ip6] {
        if !addresses.iter().any(|address| Family::of(*address) == family) {
            continue;
        }

        for entry in conntrack::list_of(socket, family, &protocols, |entry| involves(entry, addresses))? {
            conntrack::delete(socket, &entry)?;
        }
    }
    Ok(())
}

fn involves(entry: &Entry, addresses: &[IpAddr]) -> bool {
    addresses.contains(&entry.original.source.ip()) || addresses.contains(&entry.reply.source.ip())
}
