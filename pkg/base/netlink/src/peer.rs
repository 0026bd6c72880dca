//! Reads the far end of a veth pair through the ID of its namespace ([`Link::peer_netns`]), without needing
//! the namespace's path.

use std::os::fd::AsRawFd;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::nsid::{NsIdAttribute, NsIdMessage};

use crate::addr::Address;
use crate::link::{Link, read_link};
use crate::netns::NetNs;
use crate::rt::{Error, Rtnl};

impl Rtnl {
    /// The far end of a veth pair with its addresses; `None` unless it is in another namespace.
    pub fn peer_of(&mut self, link: &Link) -> Result<Option<(Link, Vec<IpNet>)>, Error> {
        let Some(index) = link.lower else {
            return Ok(None);
        };
        let Some(netns) = link.peer_netns else {
            return Ok(None);
        };

        let object = link.name.as_str();
        self.run(|mut rt| async move {
            let mut message = LinkMessage::default();
            message.header.index = index;
            message.attributes.push(LinkAttribute::IfNetNsId(netns));

            let peer = rt
                .get(
                    "read the peer of",
                    object,
                    RouteNetlinkMessage::GetLink(message),
                    read_link,
                )
                .await;
            let Some(peer) = peer.or_else(Error::ignore_not_found)? else {
                return Ok(None);
            };

            let mut message = AddressMessage::default();
            message.header.index = index;
            message.attributes.push(AddressAttribute::TargetNetNsId(netns));

            let addresses = rt
                .dump(
                    "read the peer of",
                    object,
                    RouteNetlinkMessage::GetAddress(message),
                    read_net,
                )
                .await?;
            Ok(Some((peer, addresses)))
        })
    }

    /// The ID of another namespace in this one. `None` if no link has had a peer there.
    pub fn id_of(&mut self, netns: &NetNs) -> Result<Option<i32>, Error> {
        let mut message = NsIdMessage::default();
        message
            .attributes
            .push(NsIdAttribute::Fd(netns.as_raw_fd().unsigned_abs()));
        let object = netns.path().display().to_string();

        self.run(|mut rt| async move {
            rt.get(
                "look up the ID of",
                object,
                RouteNetlinkMessage::GetNsId(message),
                read_id,
            )
            .await
        })
    }
}

fn read_net(response: RouteNetlinkMessage) -> Option<IpNet> {
    match response {
        RouteNetlinkMessage::NewAddress(message) => Some(Address::from_message(&message)?.net),
        _ => None,
    }
}

fn read_id(response: RouteNetlinkMessage) -> Option<i32> {
    let RouteNetlinkMessage::NewNsId(message) = response else {
        return None;
    };
    message.attributes.iter().find_map(|attribute| match attribute {
        NsIdAttribute::Id(id) if *id >= 0 => Some(*id),
        _ => None,
    })
}
