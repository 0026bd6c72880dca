//! `svcnet cleanup`: removes what svcnet set up on a host.
//!
//! [`plan`](plan()) finds what exists, and [`apply`] removes it. They cover the locations of the current
//! settings, and those that a [`HostRecord`] lists for earlier settings. [`running_processes`] finds the
//! processes that would restore what is removed. [`etcd`] stops a managed etcd. [`replaced_programs`] cleans
//! up after kube-proxy and flannel. [`Data`] removes the data of one data directory. [`terminate_pods`] also
//! runs when the host shuts down.

mod apply;
mod blocked_gateways;
mod data;
pub mod etcd;
mod host_record;
mod in_use;
mod kubelet;
mod kubelet_record;
mod mounts;
mod names;
mod plan;
mod pods;
pub mod replaced_programs;
pub mod running_processes;
mod termination;
#[cfg(test)]
mod tests;

use std::fs::{self, DirEntry};
use std::path::Path;

use svcnet_netlink::nft::Family;

pub use apply::apply;
pub use blocked_gateways::free_gateways;
pub use data::prompt::confirm_deletion;
pub use data::{Data, DataPlan};
pub use host_record::{HostRecord, other_data_dirs};
pub use in_use::{in_use, in_use_by_pods};
pub use kubelet::terminate_pods;
pub use kubelet_record::record_kubelet;
pub use plan::{CleanupScope, Operation, Plan, kept_data, plan};

/// The exit status of `svcnet cleanup` if it has refused to start, and so has changed nothing.
pub const STATUS_REFUSED: u8 = 3;

const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];

/// Tells the running agent that no restart will follow its next stop.
pub fn announce_departure(run_dir: &Path) {
    // Without the file, routers drop the node's routes after a timeout.
    _ = fs::write(svcnet_announcer::departure_file(run_dir), "");
}

/// Lists a directory, ignoring errors: a missing directory is empty.
fn readable_entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}
