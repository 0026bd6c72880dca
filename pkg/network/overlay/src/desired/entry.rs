//! The addresses, neighbours and routes that the overlay installs.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::MacAddr;
use svcnet_model::wellknown::{BRIDGE_NAME, VXLAN_NAME};

use crate::tunnels::Channel;

/// The output link of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteLink {
    Vxlan,
    Underlay,
    /// The bridge of this node's pods.
    Bridge,
    Wireguard(Channel),
}

/// A kernel object of the overlay. Entries are set in the order of the variants and deleted in reverse, so
/// that a route always has its next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Entry {
    /// An address of the VXLAN link.
    Address(IpNet),
    /// An entry of the VXLAN link's forwarding database.
    Fdb { mac: MacAddr, destination: IpAddr },
    /// A permanent neighbour: the addresses of a peer's VXLAN link.
    Neighbour { address: IpAddr, mac: MacAddr },
    Route {
        destination: IpNet,
        over: RouteLink,
        /// The next hop, which is always treated as on-link, whatever its address.
        gateway: Option<IpAddr>,
        source: Option<IpAddr>,
        /// The path MTU, if it is smaller than the link's.
        mtu: Option<u32>,
    },
}

/// Identifies an entry: the kernel has at most one for each key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    Address(IpNet),
    Fdb(MacAddr),
    Neighbour(IpAddr),
    Route(IpNet),
}

impl Entry {
    pub fn key(&self) -> Key {
        match *self {
            Self::Address(net) => Key::Address(net),
            Self::Fdb { mac, .. } => Key::Fdb(mac),
            Self::Neighbour { address, .. } => Key::Neighbour(address),
            Self::Route { destination, .. } => Key::Route(destination),
        }
    }

    /// The link that the entry belongs to or routes through.
    pub fn over(&self) -> RouteLink {
        match self {
            Self::Route { over, .. } => *over,
            Self::Address(_) | Self::Fdb { .. } | Self::Neighbour { .. } => RouteLink::Vxlan,
        }
    }

    /// Whether the kernel deletes the entry together with the VXLAN link.
    pub fn is_over_vxlan(&self) -> bool {
        self.over() == RouteLink::Vxlan
    }
}

impl fmt::Display for RouteLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vxlan => VXLAN_NAME,
            Self::Underlay => "the nodes' link",
            Self::Bridge => BRIDGE_NAME,
            Self::Wireguard(channel) => channel.link(),
        })
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(net) => write!(f, "address {net}")?,
            Self::Fdb { mac, destination } => write!(f, "fdb {mac} dst {destination}")?,
            Self::Neighbour { address, mac } => write!(f, "neigh {address} lladdr {mac}")?,
            Self::Route {
                destination, gateway, ..
            } => {
                write!(f, "route {destination}")?;
                if let Some(gateway) = gateway {
                    write!(f, " via {gateway} onlink")?;
                }
            }
        }

        write!(f, " dev {}", self.over())?;
        if let Self::Route { source, mtu, .. } = self {
            if let Some(source) = source {
                write!(f, " src {source}")?;
            }
            if let Some(mtu) = mtu {
                write!(f, " mtu {mtu}")?;
            }
        }

        Ok(())
    }
}
