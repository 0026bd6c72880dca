//! Diagnoses why pod packets are lost, as far as this host can determine.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_firewall::{Flow, Leftover, Obstacle, Settings, Trace, leftovers};
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::Rtnl;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::probe_source::ProbeSource;
use svcnet_netlink::route::{Packet, RouteFilter, RouteLookup};
use svcnet_netlink::rt::{self, Shared};
use svcnet_runtime::shared_address::SharedAddress;

use crate::probes::{self, DNS_PORT};
use crate::target::{Peers, ProbeTarget};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "PascalCase")]
pub enum Cause {
    /// Another link has a route to this node's pod CIDR.
    Route { link: String, network: IpNet },
    /// A link left behind by other software has a route to this node's pod CIDR.
    Leftover { leftover: Leftover },
    /// This host's firewall drops the packets.
    Firewall { obstacle: Obstacle },
    /// Two nodes have the same address, so packets reach only one of them, or none.
    SharedAddress { shared: SharedAddress },
    /// This host has the address of that node too, so packets to it never leave the host.
    AddressHere {
        node: String,
        address: IpAddr,
        link: String,
    },
}

impl Cause {
    /// The remedy for [`Self::Route`].
    pub const ROUTE_REMEDY: &str = "choose another --cluster-cidr";

    /// The text without a separate remedy.
    pub(crate) fn summary(&self) -> String {
        match self {
            Self::Route { link, network } => {
                format!("replies go to {link}, whose network overlaps this node's pod CIDR {network}")
            }
            Self::Leftover { leftover } => format!("{}: {}", leftover.what, leftover.detail),
            Self::Firewall { obstacle } => obstacle.summary(),
            Self::SharedAddress { .. } | Self::AddressHere { .. } => self.to_string(),
        }
    }

    /// Whether the cause is on this host.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Route { .. } | Self::Leftover { .. } | Self::Firewall { .. } => true,
            Self::SharedAddress { .. } | Self::AddressHere { .. } => false,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route { .. } => write!(f, "{}; remedy: {}", self.summary(), Self::ROUTE_REMEDY),
            Self::Leftover { leftover } => leftover.fmt(f),
            Self::Firewall { obstacle } => obstacle.fmt(f),
            Self::SharedAddress { shared } => shared.fmt(f),
            Self::AddressHere { node, address, link } => write!(
                f,
                "{link} on this host has the same address as node {node}, {address}: start svcnet on {node} \
                    with a --node-ip that other nodes can reach"
            ),
        }
    }
}

/// Distinguishes the probes from other traffic of this host.
#[derive(Debug, Clone)]
pub(crate) struct ProbeContext {
    pub(crate) probe_source: ProbeSource,
    pub(crate) host: Settings,
    /// The encapsulated packets to and from unresponsive peers.
    pub(crate) tunnels: Vec<Flow>,
    /// The domain to query DNS servers for.
    pub(crate) domain: String,
    /// Unresponsive peers and their node addresses.
    pub(crate) hosts: Vec<(String, IpAddr)>,
}

/// Repeats failed probes while tracing their packets, and returns the causes on this host.
pub(crate) async fn find(
    context: &ProbeContext,
    failed: &[ProbeTarget],
    unresponsive: &Peers,
) -> BTreeMap<ProbeTarget, Cause> {
    match find_conflicting_route(context).await {
        // No reply can arrive, so other causes do not matter.
        Ok(Some(cause)) => {
            return failed
                .iter()
                .map(|target| (target.clone(), cause.clone()))
                .collect();
        }
        Ok(None) => {}
        Err(error) => tracing::debug!(%error, "cannot read the route to pods"),
    }

    let mut causes = BTreeMap::new();
    let probe_source = &context.probe_source;
    for target in failed {
        let obstacle = match target {
            ProbeTarget::Service { address } => {
                let flows = context.flows(Flow::any().to(address.ip()).protocol(TCP));
                trace(&flows, probes::connect(probe_source, *address, probes::TIMEOUT)).await
            }
            ProbeTarget::Dns { server } => {
                let flows = context.flows(Flow::any().to(*server).udp(DNS_PORT));
                trace(
                    &flows,
                    probes::resolve(probe_source, *server, &context.domain, probes::TIMEOUT),
                )
                .await
            }
            ProbeTarget::Peer { .. } => continue,
        };
        if let Some(obstacle) = obstacle {
            causes.insert(target.clone(), Cause::Firewall { obstacle });
        }
    }

    match find_duplicate_addresses(&context.hosts).await {
        Ok(found) => causes.extend(found),
        Err(error) => tracing::debug!(%error, "cannot read the addresses of this host"),
    }

    let peers: Vec<&ProbeTarget> = failed
        .iter()
        .filter(|target| target.is_peer() && !causes.contains_key(target))
        .collect();
    if !peers.is_empty() {
        let mut flows: Vec<Flow> = if probe_source.addresses().is_empty() {
            unresponsive
                .iter()
                .flat_map(|peer| &peer.addresses)
                .map(|address| Flow::any().to(*address))
                .collect()
        } else {
            context.flows(Flow::any())
        };
        flows.extend(&context.tunnels);

        if let Some(obstacle) = trace(&flows, probes::ping(probe_source, unresponsive)).await {
            for peer in peers {
                let obstacle = obstacle.clone();
                causes.insert(peer.clone(), Cause::Firewall { obstacle });
            }
        }
    }

    causes
}

impl ProbeContext {
    /// The packets of a probe, and all replies to its source.
    fn flows(&self, probe: Flow) -> Vec<Flow> {
        let mut flows = Vec::new();
        for own in self.probe_source.addresses() {
            let pods = self.host.pods.iter().find(|net| net.contains(own));
            // Replies come from endpoints, whose addresses are translated on the way.
            for flow in [probe.from(*own), Flow::any().to(*own)] {
                flows.push(pods.map_or(flow, |pods| flow.within(*pods)));
            }
        }

        if flows.is_empty() { vec![probe] } else { flows }
    }
}

/// Sends a probe and finds out what on this host drops the packets of these flows.
async fn trace<T>(flows: &[Flow], probe: impl Future<Output = T>) -> Option<Obstacle> {
    let trace = Trace::start(flows);
    probe.await;
    let result = svcnet_runtime::task::spawn_blocking(move || trace.and_then(Trace::finish)).await;

    match result {
        Ok(Ok(obstacle)) => obstacle,
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot trace packets");
            None
        }
        Err(_) => None,
    }
}

/// The link to which packets for the pod network are routed, if that is not the pod bridge.
async fn find_conflicting_route(context: &ProbeContext) -> Result<Option<Cause>, rt::Error> {
    let mut rt = Rtnl::shared()?;
    for address in context.probe_source.addresses() {
        let RouteLookup::Along(route) = rt.lookup_route(Packet::to(*address)).await? else {
            continue;
        };
        let Some(link) = rt.link_at(route.link).await? else {
            continue;
        };
        if link.name == BRIDGE_NAME {
            continue;
        }

        let leftovers = leftovers(&context.host).unwrap_or_default();
        if let Some(leftover) = leftovers
            .into_iter()
            .find(|leftover| leftover.is_link(&link.name))
        {
            return Ok(Some(Cause::Leftover { leftover }));
        }

        let link_network = network(&mut rt, link.index, *address).await?;
        return Ok(Some(Cause::Route {
            network: link_network.unwrap_or(route.destination),
            link: link.name,
        }));
    }

    Ok(None)
}

/// The peers whose own address this host also has.
async fn find_duplicate_addresses(
    hosts: &[(String, IpAddr)],
) -> Result<BTreeMap<ProbeTarget, Cause>, rt::Error> {
    let mut found = BTreeMap::new();
    if hosts.is_empty() {
        return Ok(found);
    }

    let mut rt = Rtnl::shared()?;
    let addresses = rt.addresses(None).await?;
    for (node, address) in hosts {
        let Some(local) = addresses.iter().find(|local| local.net.addr() == *address) else {
            continue;
        };

        let link = rt.link_at(local.link).await?.map(|link| link.name);
        let cause = Cause::AddressHere {
            node: node.clone(),
            address: *address,
            link: link.unwrap_or_default(),
        };
        found.insert(ProbeTarget::Peer { node: node.clone() }, cause);
    }

    Ok(found)
}

/// The most specific network of an address on a link.
async fn network(rt: &mut Rtnl<Shared>, link: u32, address: IpAddr) -> Result<Option<IpNet>, rt::Error> {
    let filter = RouteFilter {
        link: Some(link),
        protocol: None,
    };
    let routes = rt.routes(filter).await?;

    Ok(routes
        .into_iter()
        .map(|route| route.destination)
        .filter(|net| net.contains(&address))
        .max_by_key(IpNet::prefix_len))
}
