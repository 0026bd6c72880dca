//! The overlay, which lets pods on different nodes reach each other by IP address.
//!
//! Every node has a VXLAN link with learning disabled. For each peer, the link's forwarding database maps the
//! MAC address of the peer's VXLAN link to the node's address, a permanent neighbour entry maps the link's IP
//! address to its MAC address, and a route sends the peer's pod CIDR there. All three are derived from the
//! peer's Node object: the MAC address is computed from the node's name, and the IP address is the first of
//! the pod CIDR.
//!
//! flannel does the same, except that a node's MAC address is random and announced in annotations on its
//! Node. The overlay honours the annotations of flannel nodes, and writes its own
//! ([`svcnet_model::flannel`]).
//!
//! Peers on the same link can be reached by a route via the node itself, without encapsulation; see [`Mode`].
//! [`wireguard`] encrypts the packets instead, and supplies the routes to the peers that it serves.
//! [`path_mtu`] probes the path MTU to each peer, and a smaller value becomes the MTU of the peer's route.
//!
//! The overlay owns its VXLAN link with all addresses, neighbours and forwarding entries, the routes with
//! protocol 115, and the table `svcnet-overlay`. It does not touch the pod bridge. Where iptables has a table
//! `filter`, the overlay keeps chains there that accept pod traffic ([`SharedFilter`]).
//!
//! [`desired`] and [`plan`] are pure; [`observe`] reads the kernel and [`apply`] writes it.
//!
//! Routes to the Service CIDR point to the pod bridge, with its address as source, so nodes without a default
//! route reach Services too, and peers can reply without masquerading.

pub mod apply;
mod compat;
pub mod desired;
mod disagreement;
mod masquerade;
pub mod observe;
mod path_mtu;
pub mod plan;
mod role;
mod sample;
mod shared_filter;
mod status;
mod tunnels;
pub mod view;
pub mod wireguard;
mod wireguard_status;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use svcnet_model::types::{CidrList, Vni};
use svcnet_netlink::ethtool::Ethtool;
use svcnet_netlink::rt::{Blocking, Shared};
use svcnet_netlink::underlay::Choice;
use svcnet_netlink::{Rtnl, nft};

pub use compat::*;
pub use role::Overlay;
pub use sample::sample_rules;
pub use shared_filter::{SHARED_CHAINS, SharedFilter};
pub use status::{Checksums, OverlayStatus};
pub use wireguard_status::Path as WireguardPath;

#[derive(Debug, Clone)]
pub struct Config {
    pub mode: Mode,
    /// How to find the link and address towards the peers.
    pub underlay: Choice,
    pub vni: Vni,
    pub port: u16,
    /// The pod network of the cluster.
    pub cluster_cidr: CidrList,
    pub service_cidr: CidrList,
    /// The pod MTU; by default the underlay's MTU minus the encapsulation overhead.
    pub mtu: Option<u32>,
    /// The interval between probes of the path to each peer.
    pub verify_every: Duration,
}

/// The default of [`Config::verify_every`]: 33 packets a second among 1,000 nodes.
pub const VERIFY_EVERY: Duration = Duration::from_secs(30);

/// How packets reach pods on other nodes (`--overlay`).
///
/// `auto` accepts packets from both other modes, so a cluster can switch modes through `auto` without losing
/// packets. A new route atomically replaces the previous mode's route before its link is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// Always encapsulated.
    #[default]
    Vxlan,
    /// Routed through the peer, which must be on the same link (flannel's `host-gw`).
    Direct,
    /// Routed to peers on the same link, encapsulated to others (flannel's `DirectRouting`).
    Auto,
    /// Encrypted. Nodes that still use VXLAN are reached over VXLAN.
    Wireguard,
}

impl Mode {
    /// Whether packets may be encapsulated, which lowers the MTU of pods.
    pub fn encapsulates(self) -> bool {
        self != Self::Direct
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an overlay mode (vxlan, direct, auto or wireguard)")]
pub struct BadMode(String);

impl FromStr for Mode {
    type Err = BadMode;

    fn from_str(text: &str) -> Result<Self, BadMode> {
        [Self::Vxlan, Self::Direct, Self::Auto, Self::Wireguard]
            .into_iter()
            .find(|mode| mode.to_string() == text)
            .ok_or_else(|| BadMode(text.to_string()))
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vxlan => "vxlan",
            Self::Direct => "direct",
            Self::Auto => "auto",
            Self::Wireguard => "wireguard",
        })
    }
}

/// Sockets to the kernel of one network namespace.
pub struct Kernel<S = Blocking> {
    pub rt: Rtnl<S>,
    pub nft: nft::Socket,
    pub ethtool: Ethtool,
}

impl Kernel {
    /// Opens blocking sockets in the calling thread's namespace. [`observe`] and [`apply`] return their
    /// results directly.
    pub fn open() -> Result<Self, KernelError> {
        Self::with(Rtnl::open()?)
    }
}

impl Kernel<Shared> {
    /// Opens asynchronous sockets, for use in a task. [`observe`] and [`apply`] return futures.
    pub fn shared() -> Result<Self, KernelError> {
        Self::with(Rtnl::shared()?)
    }
}

impl<S> Kernel<S> {
    fn with(rt: Rtnl<S>) -> Result<Self, KernelError> {
        Ok(Self {
            rt,
            nft: nft::Socket::open()?,
            ethtool: Ethtool::open().map_err(KernelError::Ethtool)?,
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    Rtnl(#[from] svcnet_netlink::rt::Error),
    #[error("nftables rules of the overlay: {0}")]
    Nft(#[from] nft::Error),
    #[error("open a socket for ethtool: {0}")]
    Ethtool(#[source] std::io::Error),
}
