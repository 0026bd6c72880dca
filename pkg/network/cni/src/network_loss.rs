//! Finds running pods that have lost their network and need a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use ipnet::IpNet;

use crate::ipam::{self, Lease};
use crate::link;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkLoss {
    /// The pod's link is gone, as after `svcnet cleanup --force`.
    Link,
    /// The pod's address is outside the pod CIDRs, as after a change of `--cluster-cidr` or of the node's
    /// name.
    Range,
}

impl fmt::Display for NetworkLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Link => "its network interface no longer exists",
            Self::Range => "its address is from an old pod CIDR of this node, which other nodes cannot reach",
        })
    }
}

/// The pods of this node that have lost their network. `links` are the names of the node's links, and
/// `networks` its pod CIDRs. Pods that are starting or terminating may be included.
pub fn pods_without_network(
    data_dir: &Path,
    links: &BTreeSet<String>,
    networks: &[IpNet],
) -> BTreeMap<String, NetworkLoss> {
    let mut pods = BTreeMap::new();
    for lease in ipam::leases_of(data_dir) {
        if lease.netns.exists()
            && let Some(loss) = classify_loss(&lease, links, networks)
        {
            let name = match &lease.pod {
                Some(pod) => format!("{}/{}", pod.namespace, pod.name),
                None => lease.attachment.to_string(),
            };
            pods.insert(name, loss);
        }
    }

    pods
}

fn classify_loss(lease: &Lease, links: &BTreeSet<String>, networks: &[IpNet]) -> Option<NetworkLoss> {
    if !links.contains(&link::host_name(&lease.attachment)) {
        return Some(NetworkLoss::Link);
    }

    let is_inside = lease
        .addresses
        .iter()
        .all(|address| networks.iter().any(|network| network.contains(address)));
    // Other networks have their own ranges.
    if lease.network == crate::conflist::NETWORK && !is_inside {
        return Some(NetworkLoss::Range);
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the lease of a running pod, and returns the name of its link.
    fn write_lease(leases: &Path, name: &str, address: &str) -> String {
        let stored = serde_json::json!({
            "serial": 1,
            "attachment": { "container": name, "ifname": "eth0" },
            "addresses": [address],
            "netns": "/proc/self/ns/net",
            "pod": { "namespace": "default", "name": name },
        });
        std::fs::write(leases.join(name), stored.to_string()).unwrap();

        let lease: Lease = serde_json::from_value(stored).unwrap();
        link::host_name(&lease.attachment)
    }

    #[test]
    fn pods_without_a_link_or_with_a_former_address_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let leases = crate::leases_dir(dir.path()).join("leases");
        std::fs::create_dir_all(&leases).unwrap();

        let links = BTreeSet::from([
            write_lease(&leases, "well", "10.244.0.2"),
            write_lease(&leases, "moved", "10.50.0.2"),
        ]);
        write_lease(&leases, "cut", "10.244.0.3");
        // The lease that was released last.
        write_lease(&leases, "last", "10.244.0.4");

        let found = pods_without_network(dir.path(), &links, &["10.244.0.0/24".parse().unwrap()]);

        let expected = [
            ("default/cut", NetworkLoss::Link),
            ("default/moved", NetworkLoss::Range),
        ];
        assert_eq!(found, expected.map(|(pod, loss)| (pod.to_string(), loss)).into());
    }
}
