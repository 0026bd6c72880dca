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
    let names = netns::list().unwrap_or_default().into_iter();
    let pods = names.filter_map(|netns| {
        let of = PodNetns::parse(&netns)?;
        Some(ClusterPod { of, netns })
    });
    pods.filter(|pod| pod.of.lab == lab.as_str()).collect()
}

pub fn find(lab: &LabName, name: &str) -> Option<ClusterPod> {
    list(lab).into_iter().find(|pod| pod.of.pod == name)
}

/// Stops the containers of a node's pods, as when the machine shuts down. The node's agent restarts them.
pub(crate) fn stop(lab: &LabName, node: NodeId, signal: Signal) -> anyhow::Result<()> {
    let node = node.to_string();
    let pods = list(lab).into_iter().filter(|pod| pod.of.node == node);
    let processes: Vec<ProcessId> = pods.flat_map(|pod| pod.processes()).collect();
    process::stop(&processes, signal, STOP_TIMEOUT)
}

impl ClusterPod {
    pub fn processes(&self) -> Vec<ProcessId> {
        let id = NetNs::open(&self.netns).and_then(|netns| netns.id());
        id.map(|id| process::inside(&[id])).unwrap_or_default()
    }

    /// The pod's address. `None` without root, or if it has none yet.
    pub fn address(&self) -> Option<IpAddr> {
        let mut rtnl = Rtnl::open_in(&NetNs::open(&self.netns).ok()?).ok()?;
        let link = rtnl.link("eth0").ok()??.index;
        let addresses = rtnl.addresses(Some(link)).ok()?;
        let mut addresses = addresses.iter().map(|address| address.net.addr());
        addresses.find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
    }
}
