//! Notifications of changes to links, addresses, routes and neighbours, by any program.
//!
//! They only trigger reconciliation: when the socket overflows, the kernel drops some, and the subscriber
//! gets [`Event::Lost`].
//!
//! [`Monitor`] is for tasks, [`Listener`] for threads.

use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{Future, StreamExt as _};
use libc::NETLINK_ROUTE;
use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::MulticastGroup;
use rtnetlink::proto::{Connection, NetlinkUnsolicitedStream};

use crate::addr::Address;
pub use crate::compat::monitor::*;
use crate::link::{Link, Mac};
use crate::local;
use crate::neigh::{self, FdbEntry, Neighbour};
use crate::notifications::Subscription;
use crate::route::Route;
use crate::rt::{Error, parse};

/// Enough for tens of thousands of notifications.
const PENDING_BYTES: usize = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    Link,
    Address,
    Route,
    Neighbour,
}

pub(crate) fn members(groups: &[Group]) -> impl Iterator<Item = MulticastGroup> {
    groups
        .iter()
        .flat_map(|group| match group {
            Group::Link => &[MulticastGroup::Link][..],
            Group::Neighbour => &[MulticastGroup::Neigh],
            Group::Address => &[MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr],
            Group::Route => &[MulticastGroup::Ipv4Route, MulticastGroup::Ipv6Route],
        })
        .copied()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// New or changed.
    Set,
    Deleted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Link(ChangeKind, Box<Link>),
    Address(ChangeKind, Address),
    /// A unicast route of the main table.
    Route(ChangeKind, Route),
    /// An address that svcnet had made local ([`crate::local`]) is not local any more.
    LocalDeleted(IpAddr),
    /// A neighbour, by link and address. Set if it is permanent, with its Ethernet address; deleted
    /// otherwise.
    Neighbour(ChangeKind, u32, IpAddr, Option<Mac>),
    /// A forwarding entry with a tunnel endpoint.
    Fdb(ChangeKind, FdbEntry),
    /// The kernel dropped notifications: anything may have changed.
    Lost,
}

impl Event {
    pub(crate) fn from_message(message: RouteNetlinkMessage) -> Option<Self> {
        use ChangeKind::{Deleted, Set};
        use RouteNetlinkMessage as M;

        match message {
            // Messages of the bridge family report port settings. No link is added or deleted.
            M::NewLink(m) | M::DelLink(m) if m.header.interface_family == AddressFamily::Bridge => None,
            M::NewLink(m) => Some(Self::Link(Set, Box::new(Link::from_message(&m)))),
            M::DelLink(m) => Some(Self::Link(Deleted, Box::new(Link::from_message(&m)))),
            M::NewAddress(m) => Address::from_message(&m).map(|a| Self::Address(Set, a)),
            M::DelAddress(m) => Address::from_message(&m).map(|a| Self::Address(Deleted, a)),
            M::NewRoute(m) => Route::from_message(&m).map(|r| Self::Route(Set, r)),
            M::DelRoute(m) => match local::address_of(local::LocalFor::Relays, &m) {
                Some(address) => Some(Self::LocalDeleted(address)),
                None => Route::from_message(&m).map(|r| Self::Route(Deleted, r)),
            },
            M::NewNeighbour(m) => match FdbEntry::from_message(&m) {
                Some(entry) => Some(Self::Fdb(Set, entry)),
                None => {
                    let mac = Neighbour::from_message(&m).map(|neighbour| neighbour.mac);
                    let change = if mac.is_some() { Set } else { Deleted };
                    address_of(&m).map(|address| Self::Neighbour(change, m.header.ifindex, address, mac))
                }
            },
            M::DelNeighbour(m) => match FdbEntry::from_message(&m) {
                Some(entry) => Some(Self::Fdb(Deleted, entry)),
                None => {
                    address_of(&m).map(|address| Self::Neighbour(Deleted, m.header.ifindex, address, None))
                }
            },
            _ => None,
        }
    }
}

fn address_of(message: &NeighbourMessage) -> Option<IpAddr> {
    if message.header.family == AddressFamily::Bridge {
        None
    } else {
        neigh::destination(message)
    }
}

/// A subscription for threads, to be read when its descriptor is readable.
pub struct Listener(Subscription);

impl Listener {
    /// Subscribes in the namespace of the calling thread.
    pub fn open(groups: &[Group]) -> Result<Self, Error> {
        let groups: Vec<u32> = members(groups).map(|group| group as u32).collect();
        Subscription::open(NETLINK_ROUTE, &groups, PENDING_BYTES)
            .map(Self)
            .map_err(|error| Error::new("subscribe to", "network changes", error))
    }

    /// Passes all pending events to `each`; does not wait.
    pub fn drain(&mut self, mut each: impl FnMut(Event)) -> Result<(), Error> {
        let drained = self.0.drain(|message| {
            let event = match message {
                Some(message) => parse(&message).and_then(Event::from_message),
                None => Some(Event::Lost),
            };
            if let Some(event) = event {
                each(event);
            }
        });
        drained.map_err(|error| Error::new("receive", "network changes", error))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A subscription for tasks, over a connection of the crate `rtnetlink`. Its reader drives the connection, so
/// that unread notifications stay in the kernel's bounded buffer.
pub struct Monitor {
    connection: Connection<RouteNetlinkMessage>,
    messages: NetlinkUnsolicitedStream<RouteNetlinkMessage>,
}

impl Monitor {
    /// Subscribes in the namespace of the calling thread.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open(groups: &[Group]) -> Result<Self, Error> {
        let groups: Vec<MulticastGroup> = members(groups).collect();
        let (connection, _, messages) = rtnetlink::new_multicast_connection(&groups)
            .map_err(|error| Error::new("subscribe to", "network changes", error))?;
        Ok(Self { connection, messages })
    }

    /// Waits for events, and returns at least one.
    pub async fn next(&mut self) -> io::Result<Vec<Event>> {
        poll_fn(|context| self.poll(context)).await
    }

    /// All pending events.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Vec<Event>>> {
        let is_closed = Pin::new(&mut self.connection).poll(context).is_ready();

        let mut events = Vec::new();
        // An error is the last item of a connection that has closed.
        while let Poll::Ready(Some(Ok((message, _)))) = self.messages.poll_next_unpin(context) {
            match message.payload {
                NetlinkPayload::InnerMessage(message) => {
                    if let Some(event) = Event::from_message(message) {
                        events.push(event);
                    }
                }
                NetlinkPayload::Overrun(_) => events.push(Event::Lost),
                _ => {}
            }
        }

        if !events.is_empty() {
            Poll::Ready(Ok(events))
        } else if is_closed {
            Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
        } else {
            Poll::Pending
        }
    }
}
