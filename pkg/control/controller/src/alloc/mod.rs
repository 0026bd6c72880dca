//! Allocates ClusterIPs and node ports as part of writing a Service.
//!
//! The allocators ([`number_range`], [`addresses`], [`networks`], [`node_ports`]) do no I/O. [`fields`] and
//! [`families`] read what a Service requests, and [`service`] is the transaction that the API server runs
//! with every write. [`objects`] does the same for other objects that affect the ranges: ServiceCIDRs,
//! IPAddresses and Nodes.

mod addresses;
mod allocators;
mod families;
mod fields;
mod networks;
mod node_ports;
mod number_range;
mod objects;
mod service;
pub(crate) mod slots;

pub use addresses::AddressRangeError;
pub(crate) use objects::STILL_IN_USE;
pub use service::{RestoreWarning, Restored, ServiceAllocator};
