//! The controllers: addresses and ports for Services, endpoints from Pods, pod CIDRs, taints and health of
//! nodes, LoadBalancer addresses, a scheduler for kubelets, and the deletion of namespaces.
//!
//! [`alloc`] runs inside the API server, as part of writing a Service, and so does [`PodNetworkAdmission`]
//! for Nodes. [`Controllers`] are ordinary clients of the API.

mod addresses;
pub mod alloc;
mod compat;
mod config;
mod controllers;
mod endpoints;
mod family;
mod lan_zone;
mod leader;
mod lease_handover;
mod loadbalancer;
mod multimap;
mod names;
mod namespaces;
mod node_lifecycle;
mod nodes;
mod orphans;
mod packed_version;
mod pods;
mod requests;
mod scheduler;
mod selection;
mod taints;
mod versioned_index;

pub use compat::*;
pub use config::{Config, NO_LOAD_BALANCER, Options};
pub use controllers::Controllers;
pub use leader::{Companion, LEASE, lead, lead_with};
pub use loadbalancer::{
    AddressObjects, MissingAddress, ObjectWarning, PoolWarning, missing_addresses, object_warnings,
};
pub use nodes::{NetworkTooSmall, PodNetworkAdmission};
pub use selection::{Selection, SelectionNotSupported};
pub use svcnet_runtime::leader::Timing;
