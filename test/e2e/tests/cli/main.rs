//! The commands of svcnet and kubectl, as users type them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "tests remove their own directories")]

mod commands;
mod connectivity;
mod images;
mod input_files;
mod kubectl;
mod lab;
mod look;
mod pod_run;
mod refusals;
mod settings;
mod tour;
mod why;
