//! Serves DNS messages over UDP and TCP, for the cluster DNS and the LAN zone. It does not parse them.
//!
//! [`Sockets`] are bound, or taken over from the previous process. [`udp`] receives datagrams in batches, and
//! [`tcp`] accepts connections within a [`ClientQuota`] and frames their messages.

mod client_quota;
mod sockets;
pub mod tcp;
pub mod udp;

pub use client_quota::{ClientQuota, Permit};
pub use sockets::Sockets;
