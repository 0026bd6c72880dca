//! The controllers and the node role against the real API server, over loopback.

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
mod names;
mod namespaces;
mod node_lifecycle;
mod nodes;
mod volumes;
