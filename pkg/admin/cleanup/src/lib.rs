//! `svcnet cleanup`: removes what svcnet set up on a host.
//!
//! [`plan`](plan()) finds what exists, and [`apply`] removes it. They cover the locations of the current
//! settings, and those that a [`HostRecord`] lists for earlier settings. [`running_processes`] finds the
//! processes that would restore what is removed. [`replaced_programs`] cleans up after kube-proxy and
//! flannel.

mod apply;
mod blocked_gateways;
mod data_directory;
mod host_record;
mod in_use;
mod kubelet;
mod kubelet_record;
mod mounts;
mod plan;
mod pods;
pub mod replaced_programs;
pub mod running_processes;
#[cfg(test)]
mod tests;
mod volumes;

pub use apply::apply;
pub use blocked_gateways::free_gateways;
pub use host_record::HostRecord;
pub use in_use::in_use;
pub use kubelet_record::record_kubelet;
pub use plan::{CleanupScope, Operation, Plan, kept_data, plan};

/// The exit status of `svcnet cleanup` if it has refused to start, and so has changed nothing.
pub const STATUS_REFUSED: u8 = 3;
