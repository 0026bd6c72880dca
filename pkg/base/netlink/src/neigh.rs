//! Neighbours (ARP and NDP entries) and the forwarding databases of VXLAN links.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use futures::FutureExt as _;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::addr::family;
use crate::attr;
use crate::link::{Mac, mac_text};
use crate::rt::{Answer, DUMP_ATTEMPTS_MAX, Error, Rtnl, Socket};

/// A permanent neighbour, which the kernel neither updates nor removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Neighbour {
    pub link: u32,
    pub address: IpAddr,
    pub mac: Mac,
}

impl fmt::Display for Neighbour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} lladdr {} dev #{}",
            self.address,
            mac_text(self.mac),
            self.link
        )
    }
}

/// Maps an Ethernet address to a tunnel endpoint (`bridge fdb`: `self permanent`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FdbEntry {
    /// Index of the VXLAN link.
    pub link: u32,
    pub mac: Mac,
    pub destination: IpAddr,
}

impl fmt::Display for FdbEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} dst {} dev #{}",
            mac_text(self.mac),
            self.destination,
            self.link
        )
    }
}

/// State of a neighbour's address resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resolution {
    Permanent(Mac),
    /// Resolved, recently or some time ago.
    Found(Mac),
    /// The kernel has sent a solicitation and is waiting for a reply.
    Asking,
    Failed,
    /// The link needs no resolution.
    NotNeeded,
}

impl Resolution {
    fn of(message: &NeighbourMessage) -> Option<Self> {
        Some(match message.header.state {
            NeighbourState::Permanent => Self::Permanent(mac(message)?),
            NeighbourState::Incomplete => Self::Asking,
            NeighbourState::Failed => Self::Failed,
            NeighbourState::NoArp => Self::NotNeeded,
            NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe => Self::Found(mac(message)?),
            // A new entry that is not being resolved yet.
            _ => return None,
        })
    }
}

fn permanent(family: AddressFamily, link: u32, address: IpAddr, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;

    let address = match address {
        IpAddr::V4(a) => NeighbourAddress::Inet(a),
        IpAddr::V6(a) => NeighbourAddress::Inet6(a),
    };
    message.attributes = vec![
        NeighbourAttribute::Destination(address),
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
    ];

    message
}

impl Neighbour {
    fn message(&self) -> NeighbourMessage {
        permanent(family(self.address), self.link, self.address, self.mac)
    }

    /// None unless the entry is permanent.
    pub(crate) fn from_message(message: &NeighbourMessage) -> Option<Self> {
        if message.header.state != NeighbourState::Permanent {
            return None;
        }
        Some(Self {
            link: message.header.ifindex,
            address: destination(message)?,
            mac: mac(message)?,
        })
    }
}

impl FdbEntry {
    fn message(&self) -> NeighbourMessage {
        let mut message = permanent(AddressFamily::Bridge, self.link, self.destination, self.mac);
        message.header.flags = NeighbourFlags::Own;
        message
    }

    /// None unless the entry has a tunnel endpoint.
    pub(crate) fn from_message(message: &NeighbourMessage) -> Option<Self> {
        if message.header.family != AddressFamily::Bridge {
            return None;
        }
        Some(Self {
            link: message.header.ifindex,
            mac: mac(message)?,
            destination: destination(message)?,
        })
    }
}

pub(crate) fn destination(message: &NeighbourMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(a)) => Some(IpAddr::V4(*a)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(a)) => Some(IpAddr::V6(*a)),
        // Messages of the bridge family do not specify the address family.
        NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => attr::ip(bytes),
        _ => None,
    })
}

fn mac(message: &NeighbourMessage) -> Option<Mac> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok(),
        _ => None,
    })
}

impl<S: Socket> Rtnl<S> {
    fn list_neighbours<'a, T: Send + 'a>(
        &'a mut self,
        operation: &'static str,
        object: impl fmt::Display,
        message: NeighbourMessage,
        read: impl Fn(&NeighbourMessage) -> Option<T> + Send + 'a,
    ) -> Answer<'a, S, Vec<T>> {
        let message = RouteNetlinkMessage::GetNeighbour(message);
        self.dump(operation, object, message, move |response| match response {
            RouteNetlinkMessage::NewNeighbour(m) => read(&m),
            _ => None,
        })
    }

    /// Looks up a single entry, which needs Linux 5.0.
    fn find_neighbour<'a, T: Send + 'a>(
        &'a mut self,
        object: impl fmt::Display,
        mut key: NeighbourMessage,
        read: fn(&NeighbourMessage) -> Option<T>,
    ) -> Answer<'a, S, Option<T>> {
        key.header.state = NeighbourState::empty();
        let request = RouteNetlinkMessage::GetNeighbour(key);
        let found = self.get(
            "find neighbour",
            object,
            request,
            move |response| match response {
                RouteNetlinkMessage::NewNeighbour(found) => read(&found),
                _ => None,
            },
        );

        S::output(found.map(|found| found.or_else(Error::ignore_not_found)).boxed())
    }

    /// The permanent neighbours of a link.
    ///
    /// All links and namespaces share one hash table, in which `neigh_dump_table` resumes a dump by position.
    /// Any change there can skip or repeat entries, without `NLM_F_DUMP_INTR`. Dumps are therefore merged
    /// until one adds nothing.
    pub fn neighbours(&mut self, link: u32) -> Answer<'_, S, Vec<Neighbour>> {
        let mut message = NeighbourMessage::default();
        message.attributes.push(NeighbourAttribute::IfIndex(link));
        let object = format!("dev #{link}");

        self.run(move |mut rt| async move {
            let mut merged = BTreeMap::new();
            for _ in 0..DUMP_ATTEMPTS_MAX {
                let found = rt
                    .list_neighbours("list neighbours of", &object, message.clone(), move |m| {
                        Neighbour::from_message(m).filter(|n| n.link == link)
                    })
                    .await?;

                let known = merged.len();
                merged.extend(found.into_iter().map(|neighbour| (neighbour.address, neighbour)));
                if merged.len() == known {
                    break;
                }
            }
            Ok(merged.into_values().collect())
        })
    }

    /// The resolution state of an address on a link. `None` if the kernel has not tried to resolve it
    /// recently.
    pub fn resolution(&mut self, link: u32, address: IpAddr) -> Answer<'_, S, Option<Resolution>> {
        let object = format_args!("{address} dev #{link}");
        self.find_neighbour(object, neighbour_key(link, address), Resolution::of)
    }

    /// Makes the kernel resolve or confirm a neighbour, as a packet to it would. A permanent entry would
    /// become a dynamic one.
    pub fn solicit_neighbour(&mut self, link: u32, address: IpAddr) -> Answer<'_, S, ()> {
        let mut message = neighbour_key(link, address);
        message.header.flags = NeighbourFlags::Use;

        let object = format_args!("{address} dev #{link}");
        self.request(
            "resolve neighbour",
            object,
            RouteNetlinkMessage::NewNeighbour(message),
            NLM_F_CREATE,
        )
    }

    pub fn replace_neighbour(&mut self, neighbour: Neighbour) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewNeighbour(neighbour.message());
        self.request("set neighbour", neighbour, message, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Deletes a neighbour, if it exists.
    pub fn delete_neighbour(&mut self, neighbour: Neighbour) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::DelNeighbour(neighbour.message());
        self.delete("delete neighbour", neighbour, message)
    }

    /// The entries of a VXLAN link's forwarding database that have a tunnel endpoint.
    pub fn fdb(&mut self, link: u32) -> Answer<'_, S, Vec<FdbEntry>> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = link;
        let object = format_args!("dev #{link}");
        self.list_neighbours("list forwarding entries of", object, message, move |m| {
            FdbEntry::from_message(m).filter(|e| e.link == link)
        })
    }

    /// Sets the tunnel endpoint of an Ethernet address.
    pub fn replace_fdb(&mut self, entry: FdbEntry) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewNeighbour(entry.message());
        self.request(
            "set forwarding entry",
            entry,
            message,
            NLM_F_CREATE | NLM_F_REPLACE,
        )
    }

    /// Deletes a forwarding entry, if it exists.
    pub fn delete_fdb(&mut self, entry: FdbEntry) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::DelNeighbour(entry.message());
        self.delete("delete forwarding entry", entry, message)
    }
}

impl Rtnl {
    /// The Ethernet address of a neighbour, if it is resolved.
    pub fn neighbour_mac(&mut self, link: u32, address: IpAddr) -> Result<Option<Mac>, Error> {
        Ok(match self.resolution(link, address)? {
            Some(Resolution::Permanent(mac) | Resolution::Found(mac)) => Some(mac),
            _ => None,
        })
    }

    /// The port on which a bridge has learned an Ethernet address.
    pub fn bridge_port(&mut self, bridge: u32, mac: Mac) -> Result<Option<u32>, Error> {
        let mut message = fdb_key(mac);
        message.attributes.push(NeighbourAttribute::Controller(bridge));
        self.find_neighbour(mac_text(mac), message, |found| Some(found.header.ifindex))
    }

    /// The tunnel endpoint of an Ethernet address on a VXLAN link.
    pub fn tunnel_endpoint(&mut self, link: u32, mac: Mac) -> Result<Option<IpAddr>, Error> {
        let mut message = fdb_key(mac);
        message.header.ifindex = link;
        message.header.flags = NeighbourFlags::Own;
        self.find_neighbour(mac_text(mac), message, destination)
    }
}

fn neighbour_key(link: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = permanent(family(address), link, address, [0; 6]);
    message.header.state = NeighbourState::empty();
    message
        .attributes
        .retain(|attribute| matches!(attribute, NeighbourAttribute::Destination(_)));
    message
}

fn fdb_key(mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.attributes = vec![NeighbourAttribute::LinkLayerAddress(mac.to_vec())];
    message
}
