//! Notifications that [`crate::monitor`] does not report: routes of all tables and types, routing rules,
//! bridge FDB entries, and deletions inside other network namespaces.
//!
//! These notifications only trigger reconciliation, because the kernel may drop some.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use ipnet::IpNet;
use libc::NETLINK_ROUTE;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::RuleAttribute;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::monitor::{ChangeKind, Event, Group, members};
use crate::notifications::Subscription;
use crate::route::{ip_of, table_of};
use crate::rt::{Error, parse};

/// Enough for about a thousand notifications. An overrun is reported as [`Event::Lost`].
const PENDING_BYTES: usize = 1 << 20;
/// `RTM_NEWNETCONF`
const NEW_NETCONF: u16 = 80;
/// The maximum number of notifications from other namespaces to read per call, so that a container cannot
/// starve the caller.
const PEER_BATCH_MAX: usize = 1024;

/// What to subscribe to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Topic {
    Of(Group),
    Rules,
    /// IPv4 parameters of links, such as `rp_filter`.
    Ipv4Settings,
    /// Queueing disciplines and their filters.
    TrafficControl,
}

/// A route of any table and type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct AnyRoute {
    pub table: u32,
    pub protocol: u8,
    pub destination: IpNet,
    /// 0 for a route with several next hops.
    pub link: u32,
    pub(crate) kind: RouteType,
}

impl AnyRoute {
    pub fn is_unicast(&self) -> bool {
        self.kind == RouteType::Unicast
    }

    pub(crate) fn from_message(message: &RouteMessage) -> Option<Self> {
        let mut address = match message.header.address_family {
            AddressFamily::Inet => [0; 4].into(),
            AddressFamily::Inet6 => [0; 16].into(),
            _ => return None,
        };
        let mut link = 0;

        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(destination) => address = ip_of(destination)?,
                RouteAttribute::Oif(index) => link = *index,
                _ => {}
            }
        }

        Some(Self {
            table: table_of(message),
            protocol: message.header.protocol.into(),
            destination: IpNet::new(address, message.header.destination_prefix_length).ok()?,
            link,
            kind: message.header.kind,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notification {
    /// An event that a [`Monitor`](crate::monitor::Monitor) would also report.
    Event(Event),
    /// A route of any table. Routes of the main table are also reported as an [`Event`].
    Route(ChangeKind, AnyRoute),
    /// A routing rule, with the table that it selects.
    Rule(ChangeKind, u32),
    /// An FDB entry was deleted from the bridge or bridge port with this index.
    BridgeEntryDeleted(u32),
    Ipv4Settings,
    TrafficControl,
}

impl Notification {
    fn from_message(message: &RouteNetlinkMessage) -> Option<Self> {
        use RouteNetlinkMessage as M;
        let change = match message {
            M::DelRoute(_) | M::DelRule(_) => ChangeKind::Deleted,
            _ => ChangeKind::Set,
        };

        match message {
            M::NewRoute(route) | M::DelRoute(route) => {
                Some(Self::Route(change, AnyRoute::from_message(route)?))
            }
            M::NewRule(rule) | M::DelRule(rule) => {
                let table = rule.attributes.iter().find_map(|attribute| match attribute {
                    RuleAttribute::Table(table) => Some(*table),
                    _ => None,
                });
                Some(Self::Rule(change, table.unwrap_or(rule.header.table.into())))
            }
            M::DelNeighbour(entry) if entry.header.family == AddressFamily::Bridge => {
                Some(Self::BridgeEntryDeleted(entry.header.ifindex))
            }
            M::NewQdisc(_) | M::DelQdisc(_) | M::NewFilter(_) | M::DelFilter(_) => Some(Self::TrafficControl),
            _ => None,
        }
    }
}

/// A subscription for threads, to be read when its descriptor is readable.
pub struct ChangeListener(Subscription);

impl ChangeListener {
    /// Subscribes in the namespace of the calling thread.
    pub fn open(topics: &[Topic]) -> Result<Self, Error> {
        let mut groups = Vec::new();
        for topic in topics {
            match topic {
                Topic::Of(group) => groups.extend(members(&[*group]).map(|member| member as u32)),
                Topic::Rules => groups.extend([libc::RTNLGRP_IPV4_RULE, libc::RTNLGRP_IPV6_RULE]),
                Topic::TrafficControl => groups.push(libc::RTNLGRP_TC),
                Topic::Ipv4Settings => groups.push(libc::RTNLGRP_IPV4_NETCONF),
            }
        }

        Subscription::open(NETLINK_ROUTE, &groups, PENDING_BYTES)
            .map(Self)
            .map_err(subscription_error)
    }

    /// Returns all pending notifications; does not wait.
    pub fn drain(&mut self) -> io::Result<Vec<Notification>> {
        let mut found = Vec::new();
        self.0.drain(|message| match message {
            None => found.push(Notification::Event(Event::Lost)),
            Some(message) if message.kind == NEW_NETCONF => found.push(Notification::Ipv4Settings),
            Some(message) => {
                let Some(message) = parse(&message) else { return };
                if let Some(notification) = Notification::from_message(&message) {
                    found.push(notification);
                }
                if let Some(event) = Event::from_message(message) {
                    found.push(Notification::Event(event));
                }
            }
        })?;

        Ok(found)
    }
}

impl AsFd for ChangeListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for ChangeListener {
    fn as_raw_fd(&self) -> i32 {
        self.as_fd().as_raw_fd()
    }
}

/// A subscription for tasks.
pub struct ChangeMonitor(AsyncFd<ChangeListener>);

impl ChangeMonitor {
    /// Subscribes in the namespace of the calling thread.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open(topics: &[Topic]) -> Result<Self, Error> {
        let listener = ChangeListener::open(topics)?;
        // SAFETY: the listener owns its socket, and never replaces it.
        let listener = unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) };
        listener
            .map(Self)
            .map_err(|error| subscription_error(error.into()))
    }

    /// Waits for notifications, and returns at least one. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Vec<Notification>> {
        loop {
            let mut ready = self.0.readable_mut().await?;
            let found = ready.get_inner_mut().drain()?;
            ready.clear_ready();
            if !found.is_empty() {
                return Ok(found);
            }
        }
    }
}

/// The namespace in which addresses or routes were deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerDeletion {
    /// In the namespace with this ID, as in [`Link::peer_netns`](crate::link::Link::peer_netns).
    In(i32),
    /// The namespace is unknown, because the kernel dropped notifications.
    Anywhere,
}

/// Reports deleted addresses and routes in all namespaces that contain a peer of a link in this one. It uses
/// a single socket, and keeps none of the namespaces alive.
pub struct PeerMonitor(AsyncFd<netlink_sys::Socket>);

impl PeerMonitor {
    /// Subscribes in the namespace of the calling thread. Needs CAP_NET_BROADCAST.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn open() -> Result<Self, Error> {
        Self::subscribe().map_err(subscription_error)
    }

    fn subscribe() -> io::Result<Self> {
        let socket = netlink_sys::Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.set_nonblocking(true)?;
        socket.set_listen_all_namespaces(true)?;
        for group in members(&[Group::Address, Group::Route]) {
            socket.add_membership(group as u32)?;
        }

        // SAFETY: the socket owns its descriptor, and never replaces it.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self(socket))
    }

    /// Waits for a deletion. Cancel safe.
    pub async fn next(&mut self) -> io::Result<PeerDeletion> {
        loop {
            let mut ready = self.0.readable().await?;
            for _ in 0..PEER_BATCH_MAX {
                match receive_deletion(ready.get_inner()) {
                    Ok(Some(netns)) => return Ok(PeerDeletion::In(netns)),
                    Ok(None) | Err(Errno::EINTR) => {}
                    Err(Errno::ENOBUFS) => return Ok(PeerDeletion::Anywhere),
                    Err(Errno::EAGAIN) => {
                        ready.clear_ready();
                        break;
                    }
                    Err(errno) => return Err(errno.into()),
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Reads one notification, and returns the ID of its namespace if it reports a deletion in another one.
fn receive_deletion(socket: &netlink_sys::Socket) -> Result<Option<i32>, Errno> {
    // Only the type in `struct nlmsghdr` matters. The kernel discards the rest of the datagram.
    let mut header = [0; 6];
    let mut control = nix::cmsg_space!(i32);
    let mut parts = [IoSliceMut::new(&mut header)];
    let received = recvmsg::<()>(
        socket.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::empty(),
    )?;

    let netns = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Unknown(message)
            if message.cmsg_header.cmsg_type == libc::NETLINK_LISTEN_ALL_NSID =>
        {
            message.data_bytes.first_chunk().copied().map(i32::from_ne_bytes)
        }
        _ => None,
    });

    match u16::from_ne_bytes([header[4], header[5]]) {
        libc::RTM_DELADDR | libc::RTM_DELROUTE => Ok(netns),
        _ => Ok(None),
    }
}

fn subscription_error(error: io::Error) -> Error {
    Error::new("subscribe to", "network changes", error)
}
