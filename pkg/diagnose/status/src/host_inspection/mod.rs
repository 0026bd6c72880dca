//! Runs in the agent, and reads the kernel state that the checks need: routing, neighbors, and the sockets of
//! pods. It sends only ARP and neighbor solicitations, to verify permanent entries.

mod neighbours;
mod routing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_agent_api::Routes;
use svcnet_cni::ipam::Lease;
use svcnet_model::types::Protocol;
use svcnet_model::wellknown::{OWN_LINKS, component};
use svcnet_netlink::link::Kind;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::{Rtnl, listeners};
use svcnet_overlay::OverlayStatus;
use svcnet_proxy::inspect::Facts;
use svcnet_runtime::{Context, reported};
use svcnet_why::underlay::Overlap;

/// Takes a [`HostQuery`], and returns a [`HostInspection`].
pub(crate) const HOST: &str = "/inspect/host";
/// The maximum number of pods to inspect. Each needs a thread that enters its network namespace.
pub(crate) const PODS_MAX: usize = 256;
/// A pod's interface is briefly down while it is created or deleted.
const LINK_DOWN_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostQuery {
    /// The pods to inspect, as `namespace/name`.
    pub(crate) pods: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HostInspection {
    pub(crate) obstacles: Vec<Obstacle>,
    pub(crate) overlaps: Vec<Overlap>,
    /// The subnets of the host's own interfaces.
    pub(crate) networks: Vec<IpNet>,
    /// Whether an interface is connected to a network whose subnet is unknown.
    pub(crate) has_unnumbered_link: bool,
    /// The state of the requested pods that svcnet has attached.
    pub(crate) pods: BTreeMap<String, PodState>,
}

/// A host setting that blocks cluster traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Obstacle {
    pub(crate) kind: ObstacleKind,
    pub(crate) certainty: Certainty,
    /// The description. If there are `addresses`, they are appended to it.
    pub(crate) cause: String,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) command: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ObstacleKind {
    LinkDown,
    Forwarding,
    Rule,
    NoRoute,
    ReversePath,
    Neighbour,
    /// A route. This is also the fallback for kinds from newer releases.
    #[serde(other)]
    Route,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Certainty {
    Certain,
    /// The obstacle affects only hosts outside the cluster, which may not be clients.
    Harmless,
    /// An unusual path, which is the cause only if probes along it fail.
    #[serde(other)]
    Suspected,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodState {
    /// Ports with a listening socket.
    pub(crate) tcp: BTreeSet<u16>,
    pub(crate) udp: BTreeSet<u16>,
    /// The name of the pod's interface, if it is down.
    pub(crate) link_down: Option<String>,
}

impl PodState {
    pub(crate) fn ports(&self, protocol: Protocol) -> Option<&BTreeSet<u16>> {
        match protocol {
            Protocol::Tcp => Some(&self.tcp),
            Protocol::Udp => Some(&self.udp),
            Protocol::Sctp => None,
        }
    }

    fn read(netns: &Path, interface: &str) -> Option<Self> {
        let netns = NetNs::open_path(netns).ok()?;
        netns.run(|| Self::read_current(interface)).ok().flatten()
    }

    /// Reads the network namespace of the calling thread.
    fn read_current(interface: &str) -> Option<Self> {
        let link = Rtnl::open().ok()?.link(interface).ok()?;
        let mut state = Self {
            link_down: link.filter(|link| !link.up).map(|link| link.name),
            ..Self::default()
        };

        for listener in listeners::list().ok()? {
            match listener.protocol {
                listeners::Protocol::Tcp => state.tcp.insert(listener.port),
                listeners::Protocol::Udp => state.udp.insert(listener.port),
            };
        }
        Some(state)
    }
}

/// Adds the handler that inspects this host for `svcnet status`.
pub fn serve_host_inspection(routes: &Routes, ctx: &Context, cluster_cidrs: Vec<IpNet>) {
    let health = ctx.health.clone();
    let data_dir = ctx.data_dir.clone();

    routes.add(HOST, move |query: HostQuery| {
        let roles = health.components();

        let mut rtnl = Rtnl::open()?;
        let mut inspection = networks(&mut rtnl)?;

        // A restarted sandbox may leave an older lease behind, which the newest one replaces.
        let mut leases = svcnet_cni::ipam::leases_of(&data_dir);
        leases.sort_by_key(|lease| lease.serial);
        inspection.pods = pods(&leases, &query.pods);

        // Without the overlay, another program routes the pods' packets.
        if let Some(overlay) = reported::<OverlayStatus>(&roles, component::OVERLAY) {
            let services = reported::<Facts>(&roles, component::PROXY)
                .map(|facts| facts.config.service_cidrs)
                .unwrap_or_default();
            inspection.obstacles = routing::obstacles(&mut rtnl, &overlay, &cluster_cidrs, &services)?;
            inspection.overlaps =
                Overlap::find(&[&cluster_cidrs[..], &services[..]].concat()).unwrap_or_default();
        }

        let wrong_entries = neighbours::in_pods(&mut rtnl, &leases)?;
        inspection.obstacles.extend(wrong_entries);
        Ok(inspection)
    });
}

fn networks(rtnl: &mut Rtnl) -> anyhow::Result<HostInspection> {
    let links = rtnl.links()?;
    let addresses = rtnl.addresses(None)?;

    let mut inspection = HostInspection::default();
    for link in &links {
        if link.master.is_some() || link.loopback || link.no_arp || OWN_LINKS.contains(&link.name.as_str()) {
            continue;
        }

        let is_inner = link.is_inner_bridge(&links) || matches!(link.kind, Kind::Vxlan(_));
        let subnets: Vec<IpNet> = addresses
            .iter()
            .filter(|address| address.link == link.index)
            .map(|address| address.net.trunc())
            .filter(|net| !is_ipv6_link_local(net.addr()))
            .collect();

        let has_subnet = subnets.iter().any(|net| net.prefix_len() < net.max_prefix_len());
        if link.lower_up && !has_subnet && !is_inner {
            inspection.has_unnumbered_link = true;
        }
        inspection.networks.extend(subnets);
    }
    Ok(inspection)
}

fn is_ipv6_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Reads the requested pods. Of several leases for one pod, the last one counts.
fn pods(leases: &[Lease], requested: &BTreeSet<String>) -> BTreeMap<String, PodState> {
    let mut leases_by_pod = BTreeMap::new();
    for lease in leases {
        let Some(pod) = &lease.pod else {
            continue;
        };
        let name = format!("{}/{}", pod.namespace, pod.name);
        if requested.contains(&name) {
            leases_by_pod.insert(name, lease);
        }
    }

    let read = |name: &str| {
        let lease = leases_by_pod.get(name)?;
        PodState::read(&lease.netns, lease.attachment.ifname())
    };
    let names = leases_by_pod.keys().take(PODS_MAX).cloned();
    read_settled(names, read, || thread::sleep(LINK_DOWN_GRACE))
}

/// Reads the pods. If the interface of some is down, waits once, and reads those again.
fn read_settled(
    names: impl Iterator<Item = String>,
    read: impl Fn(&str) -> Option<PodState>,
    wait: impl FnOnce(),
) -> BTreeMap<String, PodState> {
    let entry = |name: String| read(&name).map(|state| (name, state));
    let (down, mut states): (BTreeMap<_, _>, BTreeMap<_, _>) = names
        .filter_map(entry)
        .partition(|(_, state)| state.link_down.is_some());

    if !down.is_empty() {
        wait();
        states.extend(down.into_keys().filter_map(entry));
    }
    states
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_an_interface_that_stays_down_is_reported() {
        let has_waited = Cell::new(false);
        let read = |name: &str| {
            let is_down = match name {
                "running" => false,
                "starting" => !has_waited.get(),
                "deleted" if has_waited.get() => return None,
                _ => true,
            };
            Some(PodState {
                link_down: is_down.then(|| "eth0".to_string()),
                ..PodState::default()
            })
        };

        let names = ["broken", "deleted", "running", "starting"].map(String::from);
        let states = read_settled(names.into_iter(), read, || has_waited.set(true));
        let are_down: Vec<_> = states
            .iter()
            .map(|(name, state)| (name.as_str(), state.link_down.is_some()))
            .collect();
        assert_eq!(
            are_down,
            [("broken", true), ("running", false), ("starting", false)]
        );
    }

    #[test]
    fn healthy_pods_cause_no_delay() {
        let names = std::iter::once("running".to_string());
        let states = read_settled(names, |_| Some(PodState::default()), || panic!("it waited"));
        assert_eq!(states.len(), 1);
    }
}
