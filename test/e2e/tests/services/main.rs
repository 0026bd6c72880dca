//! Services in a lab: their addresses, ports and names, in each proxy mode.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod cluster_ip;
mod load_balancer;
mod names;
mod node_port;
mod proxy;
mod proxy_modes;
