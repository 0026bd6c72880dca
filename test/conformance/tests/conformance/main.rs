//! The API with real clients, and the tables that map upstream suites to tests.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod informer;
mod kubectl;
mod suites;
