//! Server processes: killed under load, sharing an etcd, and managing one.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]
#![allow(clippy::disallowed_methods, reason = "tests remove their own directories")]

mod agents;
mod compacted;
mod crash;
mod data_disk;
mod died;
#[path = "../../../../pkg/base/store/tests/etcd/mod.rs"]
mod etcd;
mod faults;
mod installed_settings;
mod isolated;
mod load;
mod lone_host;
mod managed;
mod process;
mod readiness;
mod releases;
mod shared;
mod whole;
