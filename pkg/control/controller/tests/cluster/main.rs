//! The controllers and the node role, mostly against the real API server, over loopback.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod addresses;
mod csi;
mod endpoints;
mod failing_objects;
mod harness;
mod loadbalancer;
mod missing_addresses;
mod names;
mod namespaces;
mod node_lifecycle;
mod nodes;
mod service_table;
mod volumes;
