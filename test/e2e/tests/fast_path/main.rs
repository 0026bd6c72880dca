//! `--fast-path` with real connections. A connection counts as cached while its packets bypass the bridges.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod changes;
mod cluster;
mod equivalence;
mod failures;
mod forwarding;
mod lan;
mod setups;
mod spoofing;
mod traffic;
