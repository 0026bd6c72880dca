//! Resolves a next hop on a VXLAN link to the remote end of its tunnel.

use std::net::IpAddr;

use svcnet_netlink::link::{Link, Mac};
use svcnet_netlink::neigh::Resolution;
use svcnet_netlink::{Rtnl, rt};

use super::OverlayFault;

pub(crate) struct VxlanPeer {
    /// The link-layer address of the peer's VXLAN link.
    pub(crate) mac: Mac,
    /// The destination of the encapsulated packet.
    pub(crate) remote: IpAddr,
}

impl VxlanPeer {
    /// Follows the neighbour entry of `next`, whose state is `resolution`, to its forwarding entry.
    pub(crate) fn resolve(
        rtnl: &mut Rtnl,
        link: &Link,
        next: IpAddr,
        resolution: Option<Resolution>,
    ) -> Result<Result<Self, OverlayFault>, rt::Error> {
        let Some(Resolution::Permanent(mac) | Resolution::Found(mac)) = resolution else {
            let link = link.name.clone();
            return Ok(Err(OverlayFault::NoNeighbourEntry { link, address: next }));
        };

        let entries = rtnl.fdb(link.index)?;
        let Some(entry) = entries.iter().find(|entry| entry.mac == mac) else {
            let link = link.name.clone();
            return Ok(Err(OverlayFault::NoForwardingEntry { link, mac }));
        };

        let remote = entry.destination;
        Ok(Ok(Self { mac, remote }))
    }
}
