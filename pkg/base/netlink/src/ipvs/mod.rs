//! IPVS, the kernel's load balancer, over generic netlink. Constants are from `include/uapi/linux/ip_vs.h`.
//!
//! - [`Service`] and [`Destination`] are values; [`Operation`] is one change.
//! - [`Socket::apply`] applies changes in order; IPVS has no transactions.
//! - [`Socket::services`] and [`Socket::destinations`] read the current state.
//!
//! Callers must account for three kernel behaviours:
//! - Deleting a destination drops all packets of its connections. With weight zero, it keeps its connections
//!   and receives no new ones.
//! - The schedulers `sh` and `dh` also choose destinations of weight zero, and then drop the connection.
//!   [`Flags::SCHED_1`] makes `sh` and `mh` choose another destination.
//! - IPVS sends no notifications: poll to detect changes by other programs.

mod codec;

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

pub use crate::compat::ipvs::*;
use crate::genl;
pub use crate::genl::Error;
use crate::nft::Family;

/// The number of requests per send. The kernel may respond to each with an error of a few hundred bytes, and
/// all must fit into the receive buffer.
const REQUESTS_PER_SEND: usize = 64;

/// Reads the body of a message as each kind of object.
#[cfg(any(test, fuzzing))]
pub(crate) fn read_any(body: &[u8]) {
    _ = codec::read_info(body);
    _ = codec::read_timeouts(body);
    if let Some(service) = codec::read_service(body) {
        codec::get_destinations(1, service.identity);
        codec::op(1, &Operation::AddService(service), 0);
    }
    for family in [Family::Ip, Family::Ip6] {
        _ = codec::read_destination(body, family);
    }
}

/// The address and port of a virtual service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Virtual {
    pub ip: IpAddr,
    pub protocol: u8,
    pub port: u16,
}

impl fmt::Display for Virtual {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = SocketAddr::new(self.ip, self.port);
        match self.protocol {
            6 => write!(f, "{at} tcp"),
            17 => write!(f, "{at} udp"),
            132 => write!(f, "{at} sctp"),
            other => write!(f, "{at} protocol {other}"),
        }
    }
}

/// Which packets a service accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Identity {
    Address(Virtual),
    /// Packets of the family with a firewall mark.
    Mark {
        family: Family,
        mark: u32,
    },
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(at) => at.fmt(f),
            Self::Mark { family, mark } => write!(f, "{family} mark {mark:#x}"),
        }
    }
}

/// `IP_VS_SVC_F_…`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Flags(u32);

impl Flags {
    /// Schedules each packet separately (UDP).
    pub const ONE_PACKET: Self = Self(0x4);
    /// For `sh` and `mh`: falls back to another destination when the hashed one is unavailable.
    pub const SCHED_1: Self = Self(0x8);
    /// For `sh` and `mh`: includes the client's port in the hash.
    pub const SCHED_2: Self = Self(0x10);
    /// The mask of these flags. It excludes the kernel's internal flags and [`Service::persistence`].
    const SETTABLE: u32 = 0x4 | 0x8 | 0x10 | 0x20;

    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Session affinity: routes a client's connections to the same destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Persistence {
    /// Time after a client's last connection.
    pub seconds: u32,
    /// Clients within a prefix of this length count as one.
    pub prefix: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Service {
    pub identity: Identity,
    /// As in `ipvsadm -s`. The kernel loads the module of that name.
    pub scheduler: Cow<'static, str>,
    pub flags: Flags,
    pub persistence: Option<Persistence>,
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.identity, self.scheduler)?;
        if self.flags != Flags::default() {
            write!(f, " flags {:#x}", self.flags.0)?;
        }
        match self.persistence {
            Some(Persistence { seconds, prefix }) => write!(f, ", persistent {seconds} s (/{prefix})"),
            None => Ok(()),
        }
    }
}

/// How packets reach a destination (`IP_VS_CONN_F_FWD_MASK`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Forward {
    /// NAT: replies pass through this host.
    Masquerade = 0,
    Local = 1,
    Tunnel = 2,
    /// Direct routing: packets are sent unchanged to the destination's Ethernet address.
    Route = 3,
    Bypass = 4,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Destination {
    pub at: SocketAddr,
    pub forward: Forward,
    /// The destination's share of new connections.
    pub weight: u32,
    /// The number of connections at which it accepts no more; zero for no limit.
    pub upper: u32,
    /// The number of connections below which it accepts new ones again.
    pub lower: u32,
}

impl Destination {
    /// A NAT destination without connection limits.
    pub fn masquerade(at: SocketAddr, weight: u32) -> Self {
        Self {
            at,
            forward: Forward::Masquerade,
            weight,
            upper: 0,
            lower: 0,
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} weight {}", self.at, self.weight)
    }
}

/// Connection counts of a destination, which the kernel updates with a short delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Connections {
    pub active: u32,
    /// Connections that are being opened or closed.
    pub inactive: u32,
    pub persistent: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Info {
    /// Major, minor, patch.
    pub version: (u8, u8, u8),
    /// Size of the connection table.
    pub table_size: u32,
}

/// How long idle connections are kept, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Timeouts {
    pub tcp: u32,
    /// After a FIN.
    pub tcp_fin: u32,
    pub udp: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    AddService(Service),
    /// Keeps the service's destinations and connections.
    SetService(Service),
    /// Deletes a service with its destinations.
    DeleteService(Identity),
    AddDestination(Identity, Destination),
    SetDestination(Identity, Destination),
    DeleteDestination(Identity, SocketAddr),
}

impl Operation {
    /// The service that the operation changes.
    pub fn identity(&self) -> Identity {
        match self {
            Self::AddService(service) | Self::SetService(service) => service.identity,
            Self::DeleteService(identity)
            | Self::AddDestination(identity, _)
            | Self::SetDestination(identity, _)
            | Self::DeleteDestination(identity, _) => *identity,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddService(service) => write!(f, "add service {service}"),
            Self::SetService(service) => write!(f, "set service {service}"),
            Self::DeleteService(identity) => write!(f, "delete service {identity}"),
            Self::AddDestination(identity, to) => write!(f, "add destination {to} of {identity}"),
            Self::SetDestination(identity, to) => write!(f, "set destination {to} of {identity}"),
            Self::DeleteDestination(identity, at) => write!(f, "delete destination {at} of {identity}"),
        }
    }
}

/// A socket to IPVS, in the network namespace of the thread that opened it.
pub struct Socket {
    socket: genl::Socket,
    family: u16,
}

impl Socket {
    /// None when the kernel has no IPVS or has not loaded its module.
    pub fn open() -> Result<Option<Self>, Error> {
        let mut socket = genl::Socket::open()?;
        let family = socket.family(codec::FAMILY)?;
        Ok(family.map(|family| Self { socket, family }))
    }

    pub fn info(&mut self) -> Result<Info, Error> {
        let request = codec::get(self.family, codec::GET_INFO, NLM_F_ACK);
        let info = self
            .socket
            .transact(request, "read the version of IPVS", codec::read_info)?;
        info.ok_or_else(|| incomplete("IPVS info"))
    }

    pub fn timeouts(&mut self) -> Result<Timeouts, Error> {
        let request = codec::get(self.family, codec::GET_CONFIG, NLM_F_ACK);
        let timeouts = self
            .socket
            .transact(request, "read the timeouts of IPVS", codec::read_timeouts)?;
        timeouts.ok_or_else(|| incomplete("IPVS timeouts"))
    }

    pub fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), Error> {
        let request = codec::set_timeouts(self.family, timeouts);
        self.socket
            .transact(request, "set the timeouts of IPVS", |_| None::<()>)
            .map(drop)
    }

    pub fn services(&mut self) -> Result<Vec<Service>, Error> {
        let request = codec::get(self.family, codec::GET_SERVICE, NLM_F_DUMP);
        self.socket.dump(request, "list services", codec::read_service)
    }

    /// The destinations of a service; none if it does not exist.
    pub fn destinations(&mut self, of: Identity) -> Result<Vec<(Destination, Connections)>, Error> {
        let request = codec::get_destinations(self.family, of);
        let family = codec::family_of(of);
        let what = format!("list destinations of {of}");
        self.socket
            .dump(request, &what, |body| codec::read_destination(body, family))
    }

    /// Applies changes in order, and returns the number of bytes sent. If the kernel rejects a change, later
    /// ones may still be applied.
    pub fn apply(&mut self, ops: &[Operation]) -> Result<usize, Error> {
        let mut bytes = 0;
        for chunk in ops.chunks(REQUESTS_PER_SEND) {
            let last = chunk.len() - 1;
            let mut requests = Vec::with_capacity(chunk.len());
            for (index, op) in chunk.iter().enumerate() {
                let flags = if index == last { NLM_F_ACK } else { 0 };
                requests.push(codec::op(self.family, op, flags));
            }

            bytes += self.socket.request_all(&requests, |index| {
                chunk.get(index).map_or_else(String::new, Operation::to_string)
            })?;
        }

        Ok(bytes)
    }
}

fn incomplete(what: &'static str) -> Error {
    let kind = std::io::ErrorKind::InvalidData;
    Error::Receive(std::io::Error::new(kind, format!("{what} is incomplete")))
}
