//! Pods that the nodes' agents run, such as those of Deployments. They are identified by the names of their
//! network namespaces.

use std::net::IpAddr;
use std::time::Duration;

use nix::sys::signal::Signal;
use svcnet_lab_kubelet::pod_netns::PodNetns;
use svcnet_netlink::Rtnl;
use svcnet_netlink::netns::{self, NetNs};

use crate::names::{LabName, NodeId};
use crate::process::{self, ProcessId};

/// The time that a kubelet gives pods when its machine shuts down.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct ClusterPod {
    pub of: PodNetns,
    /// Name of the pod's network namespace.
    pub netns: String,
}

pub fn list(lab: &LabName) -> Vec<ClusterPod> {
    netns::list()
        .unwrap_or_default()
        .into_iter()
        .filter_map(|netns| {
            let of = PodNetns::parse(&netns)?;
            Some(ClusterPod { of, netns })
        })
        .filter(|pod| pod.of.lab == lab.as_str())
        .collect()
}

pub fn find(lab: &LabName, name: &str) -> Option<ClusterPod> {
    list(lab).into_iter().find(|pod| pod.of.pod == name)
}

/// Stops the containers of a node's pods, as when the machine shuts down. The node's agent restarts them.
pub(crate) fn stop(lab: &LabName, node: NodeId, signal: Signal) -> anyhow::Result<()> {
    let node = node.to_string();
    let processes: Vec<ProcessId> = list(lab)
        .into_iter()
        .filter(|pod| pod.of.node == node)
        .flat_map(|pod| pod.processes())
        .collect();
    process::stop(&processes, signal, STOP_TIMEOUT)
}

impl ClusterPod {
    pub fn processes(&self) -> Vec<ProcessId> {
        process::in_netns(&self.netns)
    }

    /// The pod's address. `None` without root, or if it has none yet.
    pub fn address(&self) -> Option<IpAddr> {
        let netns = NetNs::open(&self.netns).ok()?;
        let mut rtnl = Rtnl::open_in(&netns).ok()?;
        let link = rtnl.link("eth0").ok()??.index;

        rtnl.addresses(Some(link))
            .ok()?
            .iter()
            .map(|address| address.net.addr())
            .find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
    }
}
