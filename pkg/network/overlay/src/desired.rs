//! The desired links, routes and rules, computed from the known nodes and this node's own links.

mod entry;
mod sysctls;
mod unreachable;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

pub use entry::{Entry, Key, RouteLink};
use ipnet::IpNet;
pub use svcnet_model::flannel::vxlan_mac;
use svcnet_model::flannel::{Announcement, FlannelEndpoint, Vtep};
use svcnet_model::types::{MacAddr, PodCidr, Vni};
use svcnet_model::wellknown::{BRIDGE_NAME, VXLAN_NAME};
use svcnet_netlink::link::Vxlan;
use svcnet_netlink::nft::Family;
use svcnet_netlink::underlay::{IPV6_MTU_MIN, TooSmallForIpv6, Underlay, vxlan_overhead};
use sysctls::sysctls;
pub use unreachable::Unreachable;

pub use crate::compat::desired::*;
pub use crate::disagreement::disagreement;
use crate::shared_filter::SharedFilter;
use crate::tunnels::{RANGE, Tunnels};
use crate::view::{NodeNet, View};
use crate::{Config, Mode};

/// The sysctl that enables IPv6 forwarding on all links.
pub(crate) const IPV6_FORWARD: &str = "net/ipv6/conf/all/forwarding";

/// The sysctl for accepting router advertisements on a link: 1 means only while forwarding is off, 2 means
/// always.
pub(crate) fn accept_ra(link: &str) -> String {
    format!("net/ipv6/conf/{link}/accept_ra")
}

/// The state of the host that the overlay depends on but does not manage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// The link towards the peers.
    pub underlay: Underlay,
    /// All addresses of that link.
    pub addresses: Vec<IpAddr>,
    /// The networks that are directly connected to the underlay.
    pub on_link: Vec<IpNet>,
    /// The addresses of the pods' bridge, once it exists.
    pub gateways: Vec<IpAddr>,
    /// Routes of other software into the pod networks, with their links.
    pub foreign: Vec<(IpNet, String)>,
    /// Links with IPv6 routes from router advertisements, which the kernel drops when forwarding is enabled.
    pub advertised: Vec<String>,
    /// Whether hardware checksum offload corrupts packets on the VXLAN link.
    pub corrupts: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VxlanLink {
    /// The VXLAN parameters, which cannot be changed after creation.
    pub vxlan: Vxlan,
    pub mac: MacAddr,
    pub mtu: u32,
    pub has_checksum_offload: bool,
}

/// The contents of the nftables table, apart from the nodes' addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Masquerade {
    /// Traffic from these networks is masqueraded, unless its destination is in `inside`.
    pub sources: Vec<IpNet>,
    /// Destinations that are exempt from masquerading.
    pub inside: Vec<IpNet>,
    /// The link towards the other nodes, and this node's InternalIPs on it, which become the source of
    /// traffic to those nodes.
    pub to_nodes: (String, Vec<IpAddr>),
    /// Whether to clamp the MSS of pods' TCP connections to the route MTU, because some path MTU is smaller
    /// than the link MTU.
    pub clamp: bool,
    /// If set, only [`Desired::nodes`] may send VXLAN packets to this node.
    pub guard: Option<Guard>,
}

impl Masquerade {
    /// Whether an address family has a table.
    pub(crate) fn has_table(&self, family: Family) -> bool {
        self.sources.iter().any(|net| Family::of(net.addr()) == family)
            || self.guard.is_some_and(|guard| guard.family == family)
    }

    /// A node's addresses in the families that have a table.
    pub(crate) fn addresses(&self, node: &NodeNet) -> impl Iterator<Item = IpAddr> {
        node.senders()
            .filter(|address| self.has_table(Family::of(*address)))
    }
}

/// Protects the UDP port of the VXLAN link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guard {
    pub port: u16,
    /// The address family of VXLAN packets between nodes.
    pub family: Family,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    /// `None` if nothing is encapsulated.
    pub link: Option<VxlanLink>,
    pub entries: BTreeMap<Key, Entry>,
    pub sysctls: BTreeMap<String, &'static str>,
    pub masquerade: Masquerade,
    /// The addresses of the other nodes, in the families that have a table.
    pub nodes: BTreeSet<IpAddr>,
    pub shared_filter: SharedFilter,
}

/// The precondition that the overlay is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    Node,
    /// A controller has not assigned the node's pod CIDR yet.
    PodCidr,
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "waiting for the Node object of this node",
            Self::PodCidr => "waiting for a pod CIDR for this node",
        })
    }
}

/// The address of a node's VXLAN link: the first of its pod network, which no pod gets.
pub(crate) fn vxlan_address(cidr: PodCidr) -> IpAddr {
    cidr.net().network()
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    pub entries: Vec<Entry>,
    /// Why some or all of the peer's pods are unreachable.
    pub unreachable: Option<Unreachable>,
}

/// The entries that route to a peer.
pub fn peer(config: &Config, view: &View, facts: &Facts, name: &str, node: &NodeNet) -> Peer {
    let mut peer = Peer::default();
    if node.pod_cidrs.is_empty() {
        peer.unreachable = Some(Unreachable::NoPodCidr);
    }

    let is_unencrypted = view
        .tunnels
        .as_ref()
        .is_none_or(|tunnels| tunnels.unencrypted.contains(name));
    for cidr in &supported_cidrs(config, facts, node) {
        let entries = match rejection(config, view, name, *cidr) {
            Some(reason) => Err(reason),
            None if is_unencrypted => network_entries(config, view, facts, name, node, *cidr),
            None => continue,
        };

        match entries {
            Ok(entries) => peer.entries.extend(entries),
            Err(reason) => peer.unreachable = peer.unreachable.or(Some(reason)),
        }
    }

    peer
}

/// Why a peer's pod CIDR is rejected, if it is.
fn rejection(config: &Config, view: &View, name: &str, cidr: PodCidr) -> Option<Unreachable> {
    if view.is_range_certain && !config.cluster_cidr.covers(cidr) {
        return Some(Unreachable::Outside(cidr, config.cluster_cidr.clone()));
    }
    if view.owner(cidr) != Some(name) {
        return Some(Unreachable::Claimed(cidr));
    }
    None
}

/// The pod CIDRs of a peer that this node routes to.
pub(crate) fn routable_cidrs(config: &Config, view: &View, facts: &Facts, name: &str) -> Vec<PodCidr> {
    let mut cidrs = view
        .node(name)
        .map(|node| supported_cidrs(config, facts, node))
        .unwrap_or_default();
    cidrs.retain(|cidr| name == view.own_name || rejection(config, view, name, *cidr).is_none());
    cidrs
}

/// Whether this node has a VXLAN link.
pub(crate) fn has_vxlan(config: &Config, view: &View) -> bool {
    match config.mode {
        Mode::Wireguard => view.tunnels.as_ref().is_some_and(|tunnels| tunnels.needs_vxlan),
        mode => mode.encapsulates(),
    }
}

/// The entries that route to one pod CIDR of a peer.
fn network_entries(
    config: &Config,
    view: &View,
    facts: &Facts,
    name: &str,
    node: &NodeNet,
    cidr: PodCidr,
) -> Result<Vec<Entry>, Unreachable> {
    let path_mtu = view.path_mtu(name);
    if matches!(config.mode, Mode::Direct | Mode::Auto)
        && let Some(gateway) = on_link_address(facts, node, cidr)
    {
        return Ok(vec![peer_route(
            cidr,
            RouteLink::Underlay,
            gateway,
            facts.underlay.mtu,
            path_mtu,
        )]);
    }

    if config.mode == Mode::Direct {
        return Err(Unreachable::NotOnLink(cidr));
    }

    let address = vxlan_address(cidr);
    let (mac, destination) = tunnel(config, view, facts, name, node)?;
    let path_mtu = path_mtu.map(|mtu| mtu.saturating_sub(vxlan_overhead(destination)));
    Ok(vec![
        Entry::Fdb { mac, destination },
        Entry::Neighbour { address, mac },
        peer_route(
            cidr,
            RouteLink::Vxlan,
            address,
            vxlan_mtu(config, facts),
            path_mtu,
        ),
    ])
}

/// A peer's address in a directly connected network, in the family of the pod CIDR.
fn on_link_address(facts: &Facts, node: &NodeNet, cidr: PodCidr) -> Option<IpAddr> {
    node.addresses
        .iter()
        .copied()
        .filter(|address| address.is_ipv6() == is_ipv6(&cidr))
        .find(|address| facts.on_link.iter().any(|net| net.contains(address)))
}

/// `path_mtu` excludes the overhead of encapsulation.
fn peer_route(
    cidr: PodCidr,
    over: RouteLink,
    gateway: IpAddr,
    link_mtu: u32,
    path_mtu: Option<u32>,
) -> Entry {
    let mtu_min = if is_ipv6(&cidr) { IPV6_MTU_MIN } else { 0 };
    Entry::Route {
        destination: cidr.net(),
        over,
        gateway: Some(gateway),
        source: None,
        mtu: path_mtu.map(|mtu| mtu.max(mtu_min)).filter(|mtu| *mtu < link_mtu),
    }
}

/// The MAC address of a peer's VXLAN link, and the address to which encapsulated packets are sent.
pub(crate) fn tunnel(
    config: &Config,
    view: &View,
    facts: &Facts,
    name: &str,
    node: &NodeNet,
) -> Result<(MacAddr, IpAddr), Unreachable> {
    let is_ipv4 = facts.underlay.address.is_ipv4();
    let Some(flannel) = node.flannel(name) else {
        let address = node
            .addresses
            .iter()
            .find(|address| address.is_ipv4() == is_ipv4)
            .ok_or(Unreachable::NoAddress)?;
        return Ok((vxlan_mac(name), *address));
    };

    let endpoint = if is_ipv4 { flannel.v4 } else { flannel.v6 };
    let FlannelEndpoint { address, vtep } = endpoint.ok_or(Unreachable::NoAddress)?;
    let Vtep { mac, vni } = vtep.ok_or(Unreachable::NoAddress)?;
    match vni {
        Some(vni) if vni != flannel_vni(config.vni) => Err(Unreachable::OtherVni(vni)),
        _ if view.mac_owner(mac) != Some(name) => Err(Unreachable::SameMac(mac)),
        _ => Ok((mac, address)),
    }
}

/// Converts the VNI to the 16 bits that flannel announces.
fn flannel_vni(vni: Vni) -> u16 {
    let [_, _, high, low] = vni.get().to_be_bytes();
    u16::from_be_bytes([high, low])
}

/// The annotations through which nodes with flannel reach this node's pods. flannel ignores a node without an
/// address in each family that it uses.
pub(crate) fn announcement(config: &Config, view: &View, facts: &Facts) -> Option<Announcement> {
    let own = view.own()?;
    let vtep = if has_vxlan(config, view) {
        Some(Vtep {
            mac: vxlan_mac(&view.own_name),
            vni: Some(flannel_vni(config.vni)),
        })
    } else {
        None
    };

    Some(Announcement {
        v4: flannel_endpoint(own, facts, vtep, Family::Ip),
        v6: flannel_endpoint(own, facts, vtep, Family::Ip6),
    })
}

fn flannel_endpoint(
    own: &NodeNet,
    facts: &Facts,
    vtep: Option<Vtep>,
    family: Family,
) -> Option<FlannelEndpoint> {
    if !own
        .pod_cidrs
        .iter()
        .any(|cidr| Family::of(cidr.gateway()) == family)
    {
        return None;
    }

    let address = std::iter::once(facts.underlay.address)
        .chain(own.addresses.iter().copied())
        .find(|address| Family::of(*address) == family)?;
    Some(FlannelEndpoint { address, vtep })
}

pub(crate) fn vxlan_mtu(config: &Config, facts: &Facts) -> u32 {
    facts.underlay.pod_mtu(config.mtu)
}

/// Returns an error if the pod MTU is too small for IPv6.
pub(crate) fn ipv6_mtu_error(config: &Config, facts: &Facts) -> Option<TooSmallForIpv6> {
    if config.mode == Mode::Wireguard {
        let (_, error) = facts.underlay.with_wireguard(config.mtu);
        return error;
    }

    let underlay = &facts.underlay;
    let encapsulates = config.mode.encapsulates();
    let mtu = if encapsulates {
        vxlan_mtu(config, facts)
    } else {
        config.mtu.map_or(underlay.mtu, |mtu| mtu.min(underlay.mtu))
    };
    underlay.lacks_ipv6(mtu, encapsulates)
}

/// The pod CIDRs of a node for which this node can create links and routes.
fn supported_cidrs(config: &Config, facts: &Facts, node: &NodeNet) -> Vec<PodCidr> {
    let mut cidrs = node.pod_cidrs.clone();
    if cidrs.iter().any(is_ipv6) && ipv6_mtu_error(config, facts).is_some() {
        cidrs.retain(|cidr| !is_ipv6(cidr));
    }
    cidrs
}

pub(crate) fn is_ipv6(cidr: &PodCidr) -> bool {
    cidr.gateway().is_ipv6()
}

/// Whether any path MTU is smaller than the MTU of its link.
pub(crate) fn has_small_path_mtu(entries: &BTreeMap<Key, Entry>) -> bool {
    entries
        .values()
        .any(|entry| matches!(entry, Entry::Route { mtu: Some(_), .. }))
}

/// This node, once the overlay can be set up.
pub(crate) fn own_node(view: &View) -> Result<&NodeNet, Waiting> {
    let own = view.own().ok_or(Waiting::Node)?;
    if own.pod_cidrs.is_empty() {
        return Err(Waiting::PodCidr);
    }
    Ok(own)
}

pub(crate) fn service_ranges(config: &Config, view: &View) -> BTreeSet<IpNet> {
    let from_api = view.service_cidrs.iter().flat_map(|(_, nets)| nets);
    config.service_cidr.iter().chain(from_api.copied()).collect()
}

fn tunnel_entries(tunnels: &Tunnels) -> impl Iterator<Item = Entry> {
    tunnels.routes.iter().map(|(destination, route)| Entry::Route {
        destination: *destination,
        over: RouteLink::Wireguard(route.channel),
        gateway: None,
        source: Some(route.source),
        mtu: route.mtu,
    })
}

fn vxlan_link(config: &Config, view: &View, facts: &Facts) -> Option<VxlanLink> {
    if !has_vxlan(config, view) {
        return None;
    }

    Some(VxlanLink {
        vxlan: Vxlan {
            vni: config.vni.get(),
            port: config.port,
            local: Some(facts.underlay.address),
            device: Some(facts.underlay.link),
            learning: false,
        },
        mac: vxlan_mac(&view.own_name),
        mtu: vxlan_mtu(config, facts),
        has_checksum_offload: !facts.corrupts,
    })
}

pub fn desired(config: &Config, view: &View, facts: &Facts) -> Result<Desired, Waiting> {
    let own = own_node(view)?;
    let services = service_ranges(config, view);
    let encapsulates = has_vxlan(config, view);
    let tunnels = view.tunnels.as_ref();
    let pods = supported_cidrs(config, facts, own);

    let mut entries = Vec::new();
    if let Some(tunnels) = tunnels {
        entries.extend(tunnel_entries(tunnels));
    }

    for cidr in &pods {
        if encapsulates {
            entries.push(Entry::Address(IpNet::from(vxlan_address(*cidr))));
        }
        if facts.gateways.contains(&cidr.gateway()) {
            entries.extend(service_routes(&services, *cidr));
        }
    }

    for (name, node) in view.peers() {
        entries.extend(peer(config, view, facts, name, node).entries);
    }
    let entries = entries.into_iter().map(|entry| (entry.key(), entry)).collect();

    let guard = if encapsulates {
        guard(config, own, facts)
    } else {
        None
    };

    let mut sources: Vec<IpNet> = own.pod_cidrs.iter().map(|cidr| cidr.net()).collect();
    if let Some(tunnels) = tunnels {
        sources.extend(&tunnels.clients);
    }

    let on_underlay = own.addresses.iter().filter(|own| facts.addresses.contains(own));
    let masquerade = Masquerade {
        sources,
        inside: config
            .cluster_cidr
            .iter()
            .chain(services.iter().copied())
            .collect(),
        to_nodes: (facts.underlay.name.clone(), on_underlay.copied().collect()),
        clamp: has_small_path_mtu(&entries),
        guard,
    };

    Ok(Desired {
        link: vxlan_link(config, view, facts),
        entries,
        sysctls: sysctls(&pods, facts, encapsulates, tunnels),
        nodes: view
            .peers()
            .flat_map(|(_, node)| masquerade.addresses(node))
            .collect(),
        masquerade,
        shared_filter: SharedFilter {
            pods: all_pods(config, own, tunnels),
            services: services.into_iter().collect(),
            links: pod_links(config, view, facts),
            port: guard.map(|guard| guard.port),
            wireguard_ports: tunnels
                .iter()
                .flat_map(|all| all.ports.values())
                .copied()
                .collect(),
        },
    })
}

/// The cluster CIDRs, this node's pod CIDR if it comes from an earlier `--cluster-cidr`, and the addresses
/// inside the tunnels.
fn all_pods(config: &Config, own: &NodeNet, tunnels: Option<&Tunnels>) -> Vec<IpNet> {
    let mut pods: Vec<IpNet> = config.cluster_cidr.iter().collect();
    for cidr in &own.pod_cidrs {
        if !config
            .cluster_cidr
            .iter()
            .any(|cluster| cluster.contains(&cidr.net()))
        {
            pods.push(cidr.net());
        }
    }

    if tunnels.is_some() {
        pods.push(RANGE);
    }
    pods
}

/// The guard for the VXLAN port, if any. If a node sends VXLAN packets from an address that its Node does not
/// list (`--iface` next to a kubelet), others may do so too. The port then stays open to all senders.
fn guard(config: &Config, own: &NodeNet, facts: &Facts) -> Option<Guard> {
    let address = facts.underlay.address;
    if !own.addresses.contains(&address) {
        return None;
    }

    Some(Guard {
        port: config.port,
        family: Family::of(address),
    })
}

/// The links on which packets of pods arrive.
fn pod_links(config: &Config, view: &View, facts: &Facts) -> Vec<String> {
    let mut links = vec![BRIDGE_NAME.to_string()];
    if has_vxlan(config, view) {
        links.push(VXLAN_NAME.to_string());
    }
    if matches!(config.mode, Mode::Direct | Mode::Auto) {
        links.push(facts.underlay.name.clone());
    }
    if let Some(tunnels) = &view.tunnels {
        links.extend(tunnels.ports.keys().map(|channel| channel.link().to_string()));
    }
    links
}

/// Routes to Services with a source address that peers can reply to, for nodes without a default route, or
/// whose default route would choose another source. They require the bridge.
fn service_routes(services: &BTreeSet<IpNet>, cidr: PodCidr) -> impl Iterator<Item = Entry> {
    let source = cidr.gateway();
    services
        .iter()
        .filter(move |net| net.addr().is_ipv6() == source.is_ipv6())
        .map(move |net| Entry::Route {
            destination: *net,
            over: RouteLink::Bridge,
            gateway: None,
            source: Some(source),
            mtu: None,
        })
}
