//! The Container Network Interface. A container runtime runs the plugin for each container, and the plugin
//! forwards the request to the daemon in the agent.
//!
//! - [`protocol`]: requests and results as in the specification.
//! - [`ipam`]: address leases, on disk.
//! - [`link`]: a pod's link; [`bridge`]: the bridge that connects them.
//! - [`hostport`]: host ports that are mapped to pods; [`bandwidth`]: rate limits.
//! - [`isolation`]: the interface to the role that enforces policies.
//! - [`CniDaemon`]: the role. It serialises the calls for a container, and reports pod addresses to the API.
//! - [`cri`]: a client of the container runtime.
//! - [`plugin`]: the program that runtimes run; [`client`]: a client of the daemon for other programs.
//!
//! The daemon owns the bridge with its addresses, the pods' links, the tables `svcnet-hostport`, and the
//! lease directory.

pub mod bandwidth;
pub mod bridge;
pub mod client;
mod compat;
pub mod conflist;
pub mod cri;
mod daemon;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod hostport;
pub mod ipam;
pub mod isolation;
pub mod link;
mod link_repair;
mod loopback;
mod network_loss;
mod other_bridges;
pub mod plugin;
pub mod protocol;
mod registrar;

pub use compat::*;
pub use daemon::CniDaemon;
pub use network_loss::{NetworkLoss, pods_without_network};

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use svcnet_netlink::underlay::Choice;

#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The underlay link, which determines the default MTU.
    pub underlay: Choice,
    /// Whether nodes exchange pod packets without encapsulation, so that the MTU needs no allowance for it.
    pub direct: bool,
    /// The MTU of pods.
    pub mtu: Option<u32>,
    /// The name servers of pods (`--cluster-dns`). Without them, the runtime determines `resolv.conf`.
    pub cluster_dns: Vec<IpAddr>,
    /// `--cluster-domain`
    pub cluster_domain: String,
    /// Where to install the network configuration for runtimes (`/etc/cni/net.d`).
    pub cni_conf_dir: Option<PathBuf>,
    /// Where to install the plugin for runtimes (`/opt/cni/bin`).
    pub cni_bin_dir: Option<PathBuf>,
    /// The container runtime's socket (`--cri-socket`), for labels of pods that the API does not know.
    pub cri_socket: Option<PathBuf>,
    /// Whether a kubelet runs on this node. It would start every Pod object with the node's name, so the
    /// daemon creates none for containers that the API does not have.
    pub has_kubelet: bool,
    /// The host's resolver configuration, whose search domains follow the cluster's. The default is
    /// `/etc/resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
    /// Enforces policies on pods.
    pub isolation: Option<Arc<dyn isolation::Isolation>>,
}

/// The daemon's part of `/status`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// Why the last container got no address, until one is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exhausted: Option<String>,
}

pub fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("cni.sock")
}

pub fn leases_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("cni")
}
