//! The CNI daemon and its plugin.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "tests remove their own directories")]

mod capabilities;
mod daemon;
mod host_ports;
mod node;
mod port_claims;
mod registration;
mod repair;
mod traffic;
