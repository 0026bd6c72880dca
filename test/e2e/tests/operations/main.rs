//! Running a cluster: installation, other programs on the host, readiness, crashes and security.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod convergence;
mod exposure;
mod extensions;
mod install;
mod neighbours;
mod readiness;
mod recovery;
mod restarts;
mod security;
mod traffic;
mod vpn;
