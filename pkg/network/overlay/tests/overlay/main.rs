//! The overlay in network namespaces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod flannel;
mod ipv6_routes;
mod kernel;
mod paths;
mod problems;
mod scale;
mod world;
