//! Removes from a host what svcnet set up there: `svcnet cleanup`.
//!
//! [`plan`](plan()) finds what exists, and [`apply`] removes it. They look where the settings point to, and where a [`HostRecord`]
//! says that earlier settings pointed to. [`running_processes`] finds the processes that would restore what is removed.
//! [`replaced_programs`] does the same for what kube-proxy and flannel left.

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
