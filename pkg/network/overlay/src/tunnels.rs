//! The links and routes of WireGuard, as the rest of the overlay sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use svcnet_model::wellknown::{RELAYED_NAME, VPN_NAME, WIREGUARD_NAME};

/// The addresses inside the tunnels: part of the reserved range 240.0.0.0/4, which Linux routes but no
/// network assigns.
pub(crate) const RANGE: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(254, 0, 0, 0), 8));

/// A WireGuard device of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Channel {
    Direct,
    /// The channel through a relay. It also carries IPv6 pod traffic of flannel nodes, which expect that on
    /// its port.
    Relayed,
    /// The channel for `svcnet vpn` clients. It has its own key, which is kept when the node's key is
    /// replaced.
    Vpn,
}

impl Channel {
    pub const ALL: [Self; 3] = [Self::Direct, Self::Relayed, Self::Vpn];

    pub fn link(self) -> &'static str {
        match self {
            Self::Direct => WIREGUARD_NAME,
            Self::Relayed => RELAYED_NAME,
            Self::Vpn => VPN_NAME,
        }
    }

    pub(crate) fn port(self, first: u16) -> u16 {
        first.saturating_add(self as u16)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TunnelRoute {
    pub(crate) channel: Channel,
    pub(crate) source: IpAddr,
    /// The route's MTU, if smaller than the link's.
    pub(crate) mtu: Option<u32>,
}

/// The routes, ports and addresses that the rest of the overlay configures for WireGuard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tunnels {
    /// Routes of the main table.
    pub(crate) routes: BTreeMap<IpNet, TunnelRoute>,
    /// The peers that are reached without WireGuard.
    pub(crate) unencrypted: BTreeSet<String>,
    /// Whether this node or a peer sends through VXLAN.
    pub(crate) needs_vxlan: bool,
    /// The UDP port of each channel.
    pub(crate) ports: BTreeMap<Channel, u16>,
    /// The addresses of this node's VPN clients.
    pub(crate) clients: Vec<IpNet>,
}
