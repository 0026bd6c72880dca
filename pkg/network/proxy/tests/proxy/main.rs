//! The proxy in nftables and userspace mode. The tests of ipvs are apart: they need another kernel.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod affinity;
mod choices;
mod churn;
mod gap;
mod inspect;
mod large_sets;
mod random;
mod reach;
mod rules;
mod sctp;
mod tables;
mod traffic;
mod udp_sessions;
mod userspace;
#[path = "../world/mod.rs"]
mod world;
