//! The fast path: an eBPF cache that forwards the packets of established connections past netfilter, routing,
//! the bridge and the VXLAN link.
//!
//! The cache repeats decisions of the normal path and never makes one. Conntrack entries do not prove that a
//! connection is allowed, because policies apply to each packet. So the programs count packets where they
//! *leave* the node, and a flow is used only after one of its packets has left exactly as the cache would
//! send it (`bpf/flow_cache.c`). Any change to rules or routes revokes that verification for all flows, with
//! one write. It also expires twice a second, which covers the changes that the kernel does not announce.
//!
//! A flow is one direction of a connection. The agent completes an observed packet with conntrack and the
//! locations of both ends (`view`), turns that into a flow (`plan`), and keeps the connection's conntrack
//! entry as the normal path would (`cache`).

mod abi;
mod cache;
mod epoch;
pub mod inspect;
mod plan;
mod programs;
mod role;
mod self_test;
mod view;
mod worker;

use ipnet::IpNet;
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_netlink::underlay::Choice;
use tokio::sync::watch;

pub use programs::{links_with_filters, remove_filters};
pub use role::FastPath;

/// The role's name in an agent's status.
pub const ROLE: &str = "fast-path";
/// The default of [`Config::threshold`]. Most short connections end before it.
pub const THRESHOLD: u16 = 64;
/// The default of [`Config::capacity`].
pub const CAPACITY: u32 = 8192;

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    pub underlay: Choice,
    /// The pod CIDRs of the cluster.
    pub pods: Vec<IpNet>,
    /// The packets per second from which a flow is cached.
    pub threshold: u16,
    /// The maximum number of flows.
    pub capacity: u32,
    /// The network namespace of the self-test.
    pub probe_source: watch::Receiver<Option<ProbeSource>>,
}

impl Config {
    pub fn new(
        underlay: Choice,
        pods: Vec<IpNet>,
        probe_source: watch::Receiver<Option<ProbeSource>>,
    ) -> Self {
        Self {
            underlay,
            pods,
            threshold: THRESHOLD,
            capacity: CAPACITY,
            probe_source,
        }
    }
}
