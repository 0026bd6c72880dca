//! The kernel's networking interfaces: links, addresses, routes, neighbours, firewalls, namespaces and
//! packets. This crate never runs a host program.
//!
//! rtnetlink also has an asynchronous form ([`rt`]). All other calls block: the kernel responds within
//! microseconds.
#![allow(
    unsafe_code,
    reason = "system calls without a safe wrapper; each use states why it is sound"
)]

pub mod addr;
mod attr;
pub mod bridge_filter;
pub mod changes;
mod compat;
pub mod conntrack;
pub mod descriptors;
pub mod ethtool;
mod exchange;
pub mod fib;
pub mod follow;
pub mod forwarding;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod genl;
mod implicit;
pub mod ip_protocol;
pub mod iptables;
pub mod ipvs;
pub mod kernel_option;
pub mod link;
pub mod listeners;
pub mod listening_process;
pub mod local;
pub mod memory;
pub mod monitor;
pub mod mounts;
pub mod neigh;
pub mod netns;
pub mod network_rule;
pub mod nft;
mod notifications;
pub mod packet;
mod peer;
mod pod_mtu;
pub mod probe_source;
pub mod process;
pub mod qdisc;
pub mod route;
pub mod routing_rule;
pub mod rt;
pub mod signal;
mod socket_table;
pub mod solicit;
mod source;
pub mod syscall_filter;
pub mod sysctl;
pub mod sysctls;
pub mod tcp;
pub mod traffic_filter;
pub mod tun;
pub mod udp;
pub mod underlay;
pub mod wireguard;

pub use compat::*;
pub use rt::Rtnl;
