//! Access control: the server serves pods, nodes, this host, its containers, and configured networks.
//!
//! Each node has the cluster DNS address, so any host that routes to it through a node can reach the server.
//! Without access control, hosts outside the cluster could list Services and use the node as an open
//! resolver.
//!
//! Most clients are pods, whose network is configured, so they cost one comparison. Nodes come from the API.
//! For other addresses, the kernel knows whether they belong to this host or to one of its containers outside
//! svcnet's network, behind a veth pair or a bridge without other hosts. So no client on this node depends on
//! the API.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::node;
use svcnet_model::types::PodCidr;
use svcnet_netlink::link::{Kind, Link};
use svcnet_netlink::route::{Packet, RouteFilter, RouteLookup};
use svcnet_netlink::{Rtnl, rt};
use svcnet_runtime::{Change, Index};
use svcnet_sync::Mutex;
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;

use crate::config::Config;

/// Lifetime of cached decisions about addresses.
const VERDICT_TTL: Duration = Duration::from_secs(1);
/// Lifetime of cached decisions about links.
const LINKS_TTL: Duration = Duration::from_secs(10);
/// The maximum number of kernel lookups per [`VERDICT_TTL`], because outside hosts can spoof any number of
/// source addresses.
const VERDICTS_MAX: usize = 1000;

pub(crate) struct Clients {
    /// The allowed networks; `None` allows every client.
    networks: Option<Vec<IpNet>>,
    nodes: ArcSwap<Nodes>,
    kernel: Mutex<KernelLookup>,
    /// Whether a refusal has been logged.
    has_logged_refusal: AtomicBool,
}

#[derive(Debug, Default)]
struct Nodes {
    addresses: HashSet<IpAddr>,
    pod_networks: Vec<PodCidr>,
}

impl Clients {
    pub(crate) fn new(config: &Config) -> Self {
        let networks = config.clients.clone().map(|mut networks| {
            // A host that queries its own address uses it as the source.
            networks.extend(config.addresses.iter().copied().map(IpNet::from));
            networks
        });

        Self {
            networks,
            nodes: ArcSwap::default(),
            kernel: Mutex::default(),
            has_logged_refusal: AtomicBool::new(false),
        }
    }

    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        let Some(networks) = &self.networks else {
            return true;
        };

        let client = client.to_canonical();
        if client.is_loopback() || networks.iter().any(|network| network.contains(&client)) {
            return true;
        }

        let nodes = self.nodes.load();
        if nodes.addresses.contains(&client) || nodes.pod_networks.iter().any(|net| net.contains(client)) {
            return true;
        }

        let mut kernel = self.kernel.lock();
        kernel.is_on_this_host(client, &nodes)
    }

    /// Counts a refusal and logs the first one, because earlier versions served all hosts.
    pub(crate) fn record_refusal(&self, client: IpAddr) {
        metrics::counter!("svcnet_dns_strangers_refused_total").increment(1);
        if !self.has_logged_refusal.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                src.addr = %client,
                "refusing DNS queries from outside the cluster; allow more networks with --dns-allow"
            );
        }
    }

    /// Watches the cluster's nodes until shutdown.
    pub(crate) async fn watch(&self, mut changes: Receiver<Change<Node>>, shutdown: CancellationToken) {
        let mut index: Index<NodeNetworks> = Index::default();
        while let Some(Some(change)) = shutdown.run_until_cancelled(changes.recv()).await {
            // Most changes are heartbeats.
            if index.take(change, node_networks).is_empty() {
                continue;
            }

            let mut nodes = Nodes::default();
            for (_, node) in index.iter() {
                nodes.addresses.extend(&node.addresses);
                nodes.pod_networks.extend(&node.pod_cidrs);
            }
            self.nodes.store(nodes.into());
        }
    }
}

#[derive(PartialEq)]
struct NodeNetworks {
    addresses: Vec<IpAddr>,
    pod_cidrs: Vec<PodCidr>,
}

fn node_networks(node: &Node) -> Option<NodeNetworks> {
    Some(NodeNetworks {
        addresses: node::addresses(node).collect(),
        pod_cidrs: node::pod_cidrs(node),
    })
}

/// Classifies clients by the kernel's routes and links.
#[derive(Default)]
struct KernelLookup {
    rtnl: Option<Rtnl>,
    verdicts: HashMap<IpAddr, bool>,
    verdicts_since: Option<Instant>,
    /// Whether a link connects only to containers on this host.
    links: HashMap<u32, bool>,
    links_since: Option<Instant>,
}

impl KernelLookup {
    fn is_on_this_host(&mut self, client: IpAddr, nodes: &Nodes) -> bool {
        if is_expired(self.verdicts_since, VERDICT_TTL) {
            self.verdicts.clear();
            self.verdicts_since = Some(Instant::now());
        }

        if let Some(verdict) = self.verdicts.get(&client) {
            return *verdict;
        }
        if self.verdicts.len() >= VERDICTS_MAX {
            return false;
        }

        if is_expired(self.links_since, LINKS_TTL) {
            self.links.clear();
        }

        let verdict = self.look_up(client, nodes).unwrap_or_else(|error| {
            tracing::debug!(
                src.addr = %client,
                %error,
                "cannot determine whether a DNS client is on this host"
            );
            false
        });
        self.verdicts.insert(client, verdict);

        verdict
    }

    fn look_up(&mut self, client: IpAddr, nodes: &Nodes) -> Result<bool, rt::Error> {
        let rtnl = match &mut self.rtnl {
            Some(rtnl) => rtnl,
            none => none.insert(Rtnl::open()?),
        };

        let link = match rtnl.lookup_route(Packet::to(client))? {
            RouteLookup::Here => return Ok(true),
            RouteLookup::Along(route) => route.link,
            RouteLookup::NoRoute | RouteLookup::Refused => return Ok(false),
        };

        if !self.links.contains_key(&link) {
            self.links = container_links(rtnl, nodes)?;
            self.links_since = Some(Instant::now());
        }

        Ok(*self.links.entry(link).or_default())
    }
}

fn is_expired(since: Option<Instant>, ttl: Duration) -> bool {
    since.is_none_or(|since| since.elapsed() > ttl)
}

/// Whether each link connects only to containers on this host.
fn container_links(rtnl: &mut Rtnl, nodes: &Nodes) -> Result<HashMap<u32, bool>, rt::Error> {
    let links = rtnl.links()?;

    let mut uplinks = HashSet::new();
    for route in rtnl.routes(RouteFilter::default())? {
        if route.destination.prefix_len() == 0 {
            uplinks.insert(route.link);
        }
    }
    for address in rtnl.addresses(None)? {
        if nodes.addresses.contains(&address.net.addr()) {
            uplinks.insert(address.link);
        }
    }

    Ok(links
        .iter()
        .map(|link| {
            let is_container_only = !uplinks.contains(&link.index) && is_container_link(link, &links);
            (link.index, is_container_only)
        })
        .collect())
}

fn is_container_link(link: &Link, all: &[Link]) -> bool {
    match &link.kind {
        Kind::Veth => true,
        Kind::Bridge => link.is_inner_bridge(all),
        Kind::Other(kind) => kind == "openvswitch",
        Kind::Device | Kind::Vxlan(_) => false,
    }
}
