//! Resources that this host lacks although its roles are ready: disk space, and the network of some pods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use svcnet_netlink::Rtnl;

/// The grace period for a starting or terminating pod that has no interface.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
pub(crate) const DISK_PREFIX: &str = "Disk: ";

pub(crate) fn disk(data_dir: &Path) -> Option<String> {
    svcnet_check::full_disk(data_dir).map(|why| format!("{DISK_PREFIX}{why}"))
}

/// `networks` are the pod CIDRs of this host's node.
pub(crate) fn pods(data_dir: &Path, networks: &[IpNet]) -> Vec<String> {
    let look = || {
        let links = Rtnl::open().and_then(|mut rtnl| rtnl.links()).unwrap_or_default();
        let links: BTreeSet<String> = links.into_iter().map(|link| link.name).collect();
        svcnet_cni::pods_without_network(data_dir, &links, networks)
    };
    let mut found = if networks.is_empty() {
        BTreeMap::new()
    } else {
        look()
    };
    if !found.is_empty() {
        thread::sleep(GRACE_PERIOD);
        let still = look();
        found.retain(|pod, _| still.contains_key(pod));
    }
    let lines = found
        .into_iter()
        .map(|(pod, loss)| format!("Pod {pod}: {loss}. Restart it"));
    lines.collect()
}
