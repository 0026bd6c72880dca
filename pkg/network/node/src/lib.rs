//! This machine as a Node of the cluster.
//!
//! The role registers the Node and corrects differences ([`desired`], [`plan`], [`apply`]), annotates the
//! ports that other programs use ([`host_ports`]), and renews the node's Lease ([`heartbeat`]). If two hosts
//! use the same name, one of them waits ([`node_ownership`], [`clone_guard`]). The role does not run where
//! another program registers the node, such as the kubelet of an existing cluster. There, [`RolesAnnotation`]
//! annotates the roles that svcnet provides. [`HostAddresses`] reports the host's other addresses in both
//! cases. [`volumes`] maintains the directories of `local-path` volumes.
//!
//! Before a node starts, it needs a name ([`NodeName`]) and an address ([`host_address`]).

mod apply;
mod clone_guard;
mod compat;
mod denials;
mod desired;
mod heartbeat;
pub mod host_address;
mod host_addresses;
mod host_ports;
mod kubelet_certificate;
pub mod kubelet_serving;
mod load_balancer_ports;
mod node_name;
mod node_ownership;
mod overlap;
mod plan;
mod restart;
mod role;
mod roles;
mod server_label;
pub mod volumes;

pub use clone_guard::wait_for_other_host;
pub use compat::*;
pub use desired::Machine;
pub use host_addresses::HostAddresses;
pub use load_balancer_ports::LoadBalancerPorts;
pub use node_name::NodeName;
pub use role::{Config, Facts, NodeRole};
pub use roles::RolesAnnotation;
pub use server_label::ServerLabel;
