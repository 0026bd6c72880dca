//! Server processes: killed under load, sharing an etcd, and managing one.

mod agents;
mod compacted;
mod crash;
mod data_disk;
mod died;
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
