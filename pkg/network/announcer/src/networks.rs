//! Advertises to peers which networks of LoadBalancer addresses a node is on. A node elsewhere, as at another
//! site, leaves such addresses to it by withdrawing from the election, so nodes of earlier releases agree on
//! the owner too.
//!
//! Those releases drop heartbeats with unknown content. So each network is encoded as an additional link
//! address in the heartbeat: a marker, the prefix length, and four bytes of a hash of the network.

use std::net::IpAddr;

use ipnet::IpNet;
use sha2::{Digest, Sha256};
use svcnet_netlink::packet::Mac;

/// The marker byte. It has the group bit, which no link's address has.
const MARK: u8 = 0x07;

pub(crate) fn encode(network: IpNet) -> Mac {
    let [a, b, c, d, ..] = <[u8; 32]>::from(Sha256::digest(network.trunc().to_string()));
    [MARK, network.prefix_len(), a, b, c, d]
}

/// Whether the link addresses of a heartbeat include a network that contains this address.
pub(crate) fn contain(macs: &[Mac], address: IpAddr) -> bool {
    macs.iter().any(|mac| {
        let [mark, length, ..] = *mac;
        mark == MARK && IpNet::new(address, length).is_ok_and(|network| encode(network) == *mac)
    })
}
