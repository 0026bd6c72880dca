//! Resources that this host lacks although its roles are ready: disk space, and the network of some pods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use svcnet_cni::NetworkLoss;
use svcnet_netlink::Rtnl;

/// The grace period for a starting or terminating pod that has no interface.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
pub(crate) const DISK_PREFIX: &str = "Disk: ";

pub(crate) fn disk(data_dir: &Path) -> Option<String> {
    svcnet_check::full_disk(data_dir).map(|why| format!("{DISK_PREFIX}{why}"))
}

/// Describes the pods that have lost their network. `networks` are the pod CIDRs of this host's node.
pub(crate) fn pods(data_dir: &Path, networks: &[IpNet]) -> Vec<String> {
    if networks.is_empty() {
        return Vec::new();
    }

    let mut found = pods_without_network(data_dir, networks);
    if !found.is_empty() {
        thread::sleep(GRACE_PERIOD);
        let remaining = pods_without_network(data_dir, networks);
        found.retain(|pod, _| remaining.contains_key(pod));
    }

    found
        .into_iter()
        .map(|(pod, loss)| format!("Pod {pod}: {loss}. Restart it"))
        .collect()
}

fn pods_without_network(data_dir: &Path, networks: &[IpNet]) -> BTreeMap<String, NetworkLoss> {
    let links: BTreeSet<String> = Rtnl::open()
        .and_then(|mut rtnl| rtnl.links())
        .unwrap_or_default()
        .into_iter()
        .map(|link| link.name)
        .collect();
    svcnet_cni::pods_without_network(data_dir, &links, networks)
}
