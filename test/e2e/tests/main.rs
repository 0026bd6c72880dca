//! The end-to-end tests. They are one program, because each further one would compile and link the same
//! libraries again.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "tests remove their own directories")]

mod bounds;
mod churn;
mod cli;
mod cni;
#[path = "../../../pkg/base/store/tests/store/etcd/mod.rs"]
mod etcd;
mod fast_path;
mod faults;
mod hosts;
mod ingress;
mod lan;
mod operations;
mod policy;
mod runtimes;
mod servers;
mod services;
mod together;
mod ui;
mod vantage;
mod wireguard;
