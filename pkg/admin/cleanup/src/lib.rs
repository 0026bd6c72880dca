//! `svcnet cleanup`: removes what svcnet set up on a host.
//!
//! [`plan`](plan()) finds what exists, and [`apply`] removes it. They cover the locations of the current
//! settings, and those that a [`HostRecord`] lists for earlier settings. [`running_processes`] finds the
//! processes that would restore what is removed. [`replaced_programs`] cleans up after kube-proxy and
//! flannel.

mod apply;
mod blocked_gateways;
mod host_record;
mod in_use;
mod kubelet;
mod plan;
pub mod replaced_programs;
pub mod running_processes;
#[cfg(test)]
mod tests;

pub use apply::apply;
pub use blocked_gateways::free_gateways;
pub use host_record::HostRecord;
pub use in_use::in_use;
pub use plan::{CleanupScope, Operation, Plan, plan};
