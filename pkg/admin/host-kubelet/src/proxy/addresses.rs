//! The addresses of the cluster that a host knows without the API.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use svcnet_http_client::internet::NoProxy;
use svcnet_netlink::Rtnl;
use svcnet_runtime::{kubeconfig, servers};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// The ranges of pods and Services, and the cluster's domain, in the syntax of `NO_PROXY`.
    pub(super) ranges: BTreeSet<String>,
    /// The names and addresses of the nodes.
    pub(super) hosts: BTreeSet<String>,
}

impl Record {
    pub(super) fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("agent/no-proxy.json")
    }
}

/// Adds the cluster's ranges, nodes and servers, and the networks to which this host is attached. Those also
/// contain the addresses of load balancers, and of most future nodes.
pub fn add_known_addresses(list: &mut NoProxy, data_dir: &Path) {
    add_recorded(list, data_dir);

    let attached = Rtnl::open().and_then(|mut rt| rt.addresses(None));
    for address in attached.unwrap_or_default() {
        list.add_list(&address.net.to_string());
    }
}

pub(super) fn add_recorded(list: &mut NoProxy, data_dir: &Path) {
    let json = fs::read(Record::path(data_dir)).unwrap_or_default();
    let Record { ranges, mut hosts } = serde_json::from_slice(&json).unwrap_or_default();
    for range in &ranges {
        list.add_list(range);
    }

    let path = data_dir.join("agent/kubeconfig.yaml");
    hosts.extend(kubeconfig::read(&path).iter().flat_map(servers::hosts));
    hosts.extend(
        servers::discovered(&path)
            .iter()
            .filter_map(|url| url.host().map(str::to_string)),
    );
    for host in &hosts {
        list.add_host(host);
    }
}
