//! `--overlay wireguard`: encrypted paths between nodes, including nodes behind NAT.
//!
//! **Channels.** Two nodes share a *direct* channel (`svcnet-wg`) and, unless one of them is a relay, a
//! *relayed* one (`svcnet-relayed`), whose encrypted packets travel inside each node's direct channel to a
//! relay. Both channels always accept the peer's pods, so only a route chooses between them: attempts at a
//! direct path never disturb the relayed one, and switching loses no packets. A relay only routes, and does
//! not have the keys for the traffic that it forwards.
//!
//! **Addresses.** Each node has an address for probing each channel, and one for the relayed packets
//! ([`addresses`]).
//!
//! **NAT traversal.** WireGuard roams to the source address of a peer's packets. A relay publishes the
//! sources that it sees, and nodes without a direct path try them from both sides at once, which punches a
//! hole through most NATs ([`endpoints`]).
//!
//! **Keys.** A node replaces its key first and announces it afterwards. In between, it still receives through
//! the old sessions, and queues its own packets. Each peer then moves the node's networks to the new key in
//! one step and starts a handshake.
//!
//! **VXLAN.** A pair of nodes keeps VXLAN until WireGuard works between them, and a node that leaves
//! WireGuard keeps it until all others send to it over VXLAN.
//!
//! `view`, `addresses`, `endpoints`, `peer_state`, `desired`, `plan` and `report` are pure. `apply` and
//! `rules` write the kernel, and `mesh` runs them all for the overlay, which installs the resulting routes.

mod addresses;
mod apply;
mod control;
mod desired;
mod endpoints;
mod keys;
mod local_hosts;
mod mesh;
mod peer_state;
mod plan;
mod prober;
mod report;
pub(crate) mod rules;
#[cfg(test)]
mod tests;
mod view;
mod vpn_access;

use std::net::SocketAddr;
use std::path::PathBuf;

use svcnet_model::wellknown::WIREGUARD_PORT;
use svcnet_model::wireguard::ClusterNetwork;

pub use apply::ROUTING_TABLE;
pub(crate) use mesh::{Mesh, OverlayState};
pub use rules::TABLE as NFT_TABLE;
pub use svcnet_wireguard::Implementation;

pub use crate::tunnels::Channel;
use crate::tunnels::{RANGE, TunnelRoute, Tunnels};
pub use crate::wireguard_status::{ClientStatus, Path, PeerStatus, WireguardStatus};

/// The control sockets that userspace devices leave behind.
pub fn control_sockets(run_dir: &std::path::Path) -> [PathBuf; 3] {
    Channel::ALL.map(|channel| svcnet_wireguard::control_socket(run_dir, channel.link()))
}

#[derive(Debug, Clone)]
pub struct Settings {
    /// The UDP port of direct paths; the other channels use the next two.
    pub port: u16,
    /// Where other nodes reach this one, if not at its own address.
    pub endpoint: Option<SocketAddr>,
    pub is_relay: bool,
    /// The names or addresses at which this node reaches the API. A server's own address may be private.
    pub api_hosts: Vec<String>,
    /// What a relay announces for `svcnet vpn add`.
    pub network: ClusterNetwork,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            port: WIREGUARD_PORT,
            endpoint: None,
            is_relay: false,
            api_hosts: Vec::new(),
            network: ClusterNetwork::default(),
        }
    }
}
