//! The desired peers of each device, routes and announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use svcnet_model::wireguard::{PublicKey, Relay, VpnClient};
use svcnet_netlink::nft::Family;
use svcnet_netlink::underlay::IPV6_MTU_MIN;

use super::addresses::AddressKind;
use super::endpoints::{is_behind_nat, is_remote_private};
use super::peer_state::{Health, PeerState, Transport};
use super::view::{Cluster, Member};
use super::{Channel, TunnelRoute, Tunnels};
use crate::desired::vxlan_address;
use crate::shared_filter::of_family;

/// Keeps NAT mappings open while the agent is stopped; `wg(8)` recommends this interval.
const KEEPALIVE_SECONDS: u16 = 25;
/// Bytes that the relayed channel adds inside the direct one: IPv4 20, UDP 8, WireGuard 32.
pub(super) const RELAY_OVERHEAD: u32 = 60;

pub(super) type States = BTreeMap<String, PeerState>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    /// WireGuard roaming and direct path attempts choose the endpoint, starting with this one.
    Initial(Option<SocketAddr>),
    Fixed(SocketAddr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredPeer {
    pub(super) endpoint: Endpoint,
    pub(super) keepalive_seconds: u16,
    pub(super) allowed: BTreeSet<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DesiredDevice {
    pub(super) addresses: BTreeSet<IpNet>,
    pub(super) peers: BTreeMap<PublicKey, DesiredPeer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Desired {
    pub(super) devices: BTreeMap<Channel, DesiredDevice>,
    pub(super) transports: BTreeMap<String, Transport>,
    pub(super) tunnels: Tunnels,
    /// The routes from pods to the peers' own addresses. The host cannot use them: they would capture the
    /// tunnels' own packets.
    pub(super) pod_routes: BTreeMap<IpNet, TunnelRoute>,
}

pub(super) fn desired(cluster: &Cluster, states: &States) -> Desired {
    let mut desired = Desired::default();
    let clients = clients(cluster);
    desired.add_devices(cluster, &clients);

    // Endpoint addresses of any tunnel must not be routed into a tunnel.
    let endpoints: BTreeSet<IpAddr> = states
        .values()
        .filter_map(|state| state.direct.endpoint)
        .map(|endpoint| endpoint.ip())
        .collect();

    for (name, member) in &cluster.peers {
        let Some(state) = states.get(name) else { continue };
        let peer = Peer {
            cluster,
            name,
            member,
            state,
        };

        let mut networks: Vec<IpNet> = member.pod_cidrs.iter().map(|cidr| cidr.net()).collect();
        for client in clients.get(name.as_str()).into_iter().flatten() {
            networks.extend(client.addresses.iter().copied().map(IpNet::from));
        }
        desired.add_peer(&peer, &networks);

        let Some(transport) = peer.transport() else {
            continue;
        };
        desired.transports.insert(name.clone(), transport);

        match transport {
            Transport::Wireguard(channel) => desired.add_routes(&peer, channel, &networks, &endpoints),
            Transport::Unencrypted => {
                desired.tunnels.unencrypted.insert(name.clone());
            }
        }
    }

    for (name, member) in &cluster.peers {
        desired.add_transit(cluster, name, member);
    }

    desired.tunnels.needs_vxlan = !desired.tunnels.unencrypted.is_empty()
        || cluster
            .peers
            .values()
            .any(|member| member.is_alive && sends_unencrypted(cluster, member));
    desired
}

/// The addresses of peers that a machine on this host's link may have too.
pub(super) fn ambiguous_addresses(cluster: &Cluster, states: &States) -> BTreeSet<IpAddr> {
    let mut found = BTreeSet::new();
    for (name, member) in cluster
        .peers
        .iter()
        .filter(|(_, member)| member.announced.is_some())
    {
        let Some(state) = states.get(name) else { continue };
        let peer = Peer {
            cluster,
            name,
            member,
            state,
        };

        found.extend(
            cluster
                .unique_addresses(member)
                .filter(|address| peer.is_ambiguous(*address)),
        );
    }

    found
}

/// Whether a peer with WireGuard still sends to this node without it.
fn sends_unencrypted(cluster: &Cluster, member: &Member) -> bool {
    member
        .announced
        .as_ref()
        .is_some_and(|announced| announced.vxlan_to.contains(&cluster.host.name))
}

/// Whether a node that has switched to another mode can remove WireGuard.
pub(super) fn can_remove_wireguard(cluster: &Cluster, desired: &Desired) -> bool {
    cluster
        .peers
        .iter()
        .filter(|(_, member)| member.is_alive && member.key().is_some())
        .all(|(name, member)| {
            desired.tunnels.unencrypted.contains(name) && sends_unencrypted(cluster, member)
        })
}

/// The VPN clients of each node. An address must be in the cluster's range, and belong to no pod CIDR and no
/// other client.
pub(super) fn clients(cluster: &Cluster) -> BTreeMap<&str, Vec<&VpnClient>> {
    let mut members: BTreeMap<&str, &Member> = cluster
        .peers
        .iter()
        .map(|(name, member)| (&**name, member))
        .collect();
    members.insert(&cluster.host.name, &cluster.own);

    let mut reserved = BTreeSet::new();
    let mut valid = BTreeMap::new();
    for (name, member) in &members {
        if member.vpn_clients.is_empty() {
            continue;
        }

        let mut clients = Vec::new();
        for client in &member.vpn_clients {
            if reserve_addresses(cluster, &members, client, &mut reserved) {
                clients.push(client);
            }
        }
        valid.insert(*name, clients);
    }

    valid
}

/// Adds a client's addresses to `reserved`. Stops and returns false at the first address that is invalid or
/// taken.
fn reserve_addresses(
    cluster: &Cluster,
    members: &BTreeMap<&str, &Member>,
    client: &VpnClient,
    reserved: &mut BTreeSet<IpAddr>,
) -> bool {
    for &address in &client.addresses {
        let is_in_pod_cidr = members
            .values()
            .flat_map(|member| &member.pod_cidrs)
            .any(|pods| pods.contains(address));
        if !cluster.host.cluster_cidr.contains(address) || is_in_pod_cidr || reserved.contains(&address) {
            return false;
        }
        reserved.insert(address);
    }

    true
}

/// The MTU of a channel, unless the path MTU is smaller.
pub(super) fn channel_mtu(cluster: &Cluster, channel: Channel) -> u32 {
    match channel {
        Channel::Relayed => cluster.host.mtu.saturating_sub(RELAY_OVERHEAD),
        Channel::Direct | Channel::Vpn => cluster.host.mtu,
    }
}

/// The peer endpoints that this node observes as a relay. Until a peer has been probed, the value published
/// by an earlier agent is kept.
pub(super) fn observations(cluster: &Cluster, states: &States) -> Relay {
    let published = cluster.own.relay().cloned().unwrap_or_default();
    let mut relay = Relay {
        network: cluster.host.settings.network.clone(),
        ..Relay::default()
    };

    for (name, member) in cluster
        .peers
        .iter()
        .filter(|(_, member)| member.announced.is_some())
    {
        let Some(direct) = states.get(name).map(|state| &state.direct) else {
            continue;
        };

        let seen = match direct.health() {
            Health::Responsive => direct
                .endpoint
                .filter(|endpoint| !member.has_address(endpoint.ip())),
            Health::Unresponsive | Health::Unknown => published.seen.get(name).copied(),
        };
        if let Some(seen) = seen {
            relay.seen.insert(name.clone(), seen);
        }

        let is_silent = match direct.health() {
            Health::Responsive => false,
            Health::Unresponsive => true,
            Health::Unknown => published.silent.contains(name),
        };
        if is_silent {
            relay.silent.insert(name.clone());
        }
    }

    relay
}

struct Peer<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    member: &'a Member,
    state: &'a PeerState,
}

impl Peer<'_> {
    fn transport(&self) -> Option<Transport> {
        let Self {
            cluster,
            member,
            state,
            ..
        } = self;
        let is_leaving = cluster.host.is_leaving;
        if member.key().is_none() {
            if member.has_vxlan || is_leaving {
                return Some(Transport::Unencrypted);
            }
            return None;
        }

        let peer_is_leaving = member
            .announced
            .as_ref()
            .is_some_and(|announced| announced.leaving);
        let is_untested = state.transport == Some(Transport::Unencrypted) && !state.is_responsive();
        let are_both_leaving = is_leaving && peer_is_leaving;
        let prefers_vxlan = member.has_vxlan && (is_leaving || peer_is_leaving || is_untested);
        if are_both_leaving || prefers_vxlan {
            return Some(Transport::Unencrypted);
        }

        cluster.key(self.name)?;
        if cluster.relay_to(self.name).is_none() {
            return Some(Transport::Wireguard(Channel::Direct));
        }

        let channel = match (state.direct.health(), state.transport) {
            (Health::Responsive, _) => Channel::Direct,
            (Health::Unresponsive, _) => Channel::Relayed,
            (Health::Unknown, Some(Transport::Wireguard(channel))) => channel,
            (Health::Unknown, _) if state.relayed.health() == Health::Responsive => Channel::Relayed,
            (Health::Unknown, _) if cluster.is_at_same_site(self.name) => Channel::Direct,
            (Health::Unknown, _) => Channel::Relayed,
        };
        Some(Transport::Wireguard(channel))
    }

    /// The route to a network of the peer, while `channel` carries its packets.
    fn route(&self, to: IpNet, channel: Channel) -> Option<(IpNet, TunnelRoute)> {
        let mtu = self
            .state
            .channel(channel)
            .path_mtu
            .unwrap_or(channel_mtu(self.cluster, channel));

        let is_flannels_ipv6 = self.member.flannel.is_some() && to.addr().is_ipv6();
        let channel = if is_flannels_ipv6 {
            Channel::Relayed
        } else {
            channel
        };
        route(self.cluster, to, channel, Some(mtu))
    }

    /// The peer's allowed IPs: `networks`, its own addresses, and its address of this kind in the tunnels.
    fn allowed_ips(&self, networks: &[IpNet], kind: AddressKind) -> BTreeSet<IpNet> {
        let mut allowed: BTreeSet<IpNet> = networks.iter().copied().collect();
        allowed.extend(self.cluster.unique_addresses(self.member).map(IpNet::from));
        if let Some(address) = self.member.tunnel_address(kind) {
            allowed.insert(address.into());
        }
        allowed
    }

    /// Whether an address of the peer belongs to another machine on this host's link, or may do so.
    fn is_shadowed(&self, address: IpAddr) -> bool {
        self.is_ambiguous(address) && !self.cluster.absent_locally.contains(&address)
    }

    /// Whether an address of the peer is in this host's subnet although the peer is not, as when two home
    /// networks use the same subnet.
    fn is_ambiguous(&self, address: IpAddr) -> bool {
        let direct = &self.state.direct;
        let responds_at_address =
            direct.health() == Health::Responsive && direct.endpoint.is_some_and(|end| end.ip() == address);
        self.cluster.host.is_on_link(address)
            && !self.cluster.is_at_same_site(self.name)
            && !responds_at_address
    }

    /// Whether this host reaches an address of the peer only through the tunnel.
    fn needs_tunnel(&self, address: IpAddr) -> bool {
        let Self {
            cluster, name, state, ..
        } = self;
        // A cloud server also has a private address, although its packets to the relays are not translated.
        let responds_from_other_site =
            state.direct.health() == Health::Responsive && !cluster.is_at_same_site(name);
        is_behind_nat(cluster, name, address)
            || (responds_from_other_site && is_remote_private(cluster, address))
    }
}

impl Desired {
    fn add_devices(&mut self, cluster: &Cluster, clients: &BTreeMap<&str, Vec<&VpnClient>>) {
        self.add_device(
            cluster,
            Channel::Direct,
            &[AddressKind::Direct, AddressKind::Transit],
        );

        let has_flannel_ipv6 = cluster
            .peers
            .values()
            .any(|member| member.flannel.is_some_and(|flannel| flannel.v6.is_some()));
        let uses_relay = !cluster.host.settings.is_relay && cluster.has_relay();
        if uses_relay || has_flannel_ipv6 {
            self.add_device(cluster, Channel::Relayed, &[AddressKind::Relayed]);
        }

        let Some(clients) = clients.get(cluster.host.name.as_str()) else {
            return;
        };
        self.add_device(cluster, Channel::Vpn, &[]);

        for client in clients {
            let networks: Vec<IpNet> = client.addresses.iter().copied().map(IpNet::from).collect();
            self.insert(
                Channel::Vpn,
                client.key,
                Endpoint::Initial(None),
                networks.iter().copied().collect(),
            );

            let routes = networks
                .iter()
                .filter_map(|net| route(cluster, *net, Channel::Vpn, None));
            self.tunnels.routes.extend(routes);
            self.tunnels.clients.extend(networks);
        }
    }

    fn add_device(&mut self, cluster: &Cluster, channel: Channel, kinds: &[AddressKind]) {
        let pods = &cluster.own.pod_cidrs;
        let mut addresses: BTreeSet<IpNet> = pods
            .iter()
            .map(|cidr| IpNet::from(vxlan_address(*cidr)))
            .collect();
        if let Some(first) = pods.first() {
            addresses.extend(kinds.iter().map(|kind| kind.on_link(*first)));
        }

        self.devices.entry(channel).or_default().addresses = addresses;
        self.tunnels
            .ports
            .insert(channel, channel.port(cluster.host.settings.port));
    }

    fn insert(&mut self, channel: Channel, key: PublicKey, endpoint: Endpoint, allowed: BTreeSet<IpNet>) {
        // Only direct channels need keepalives: the relayed one runs inside them, and clients keep their own
        // NAT mappings open.
        let keepalive_seconds = if channel == Channel::Direct {
            KEEPALIVE_SECONDS
        } else {
            0
        };
        let peer = DesiredPeer {
            endpoint,
            keepalive_seconds,
            allowed,
        };
        self.devices.entry(channel).or_default().peers.insert(key, peer);
    }

    fn add_peer(&mut self, peer: &Peer<'_>, networks: &[IpNet]) {
        let Peer {
            cluster,
            name,
            member,
            state,
        } = *peer;
        let Some(key) = cluster.key(name) else { return };

        // A new key starts with the endpoint of the previous one.
        let initial = Endpoint::Initial(
            state
                .direct
                .endpoint
                .or(state.direct.candidates().first().copied()),
        );

        let Some(announced) = &member.announced else {
            if member.flannel.is_some_and(|flannel| flannel.v4.is_some()) {
                self.insert(
                    Channel::Direct,
                    key,
                    initial,
                    of_family(networks, Family::Ip).collect(),
                );
            }

            if let Some(address) = member.flannel.and_then(|flannel| flannel.v6) {
                let endpoint = (address, Channel::Relayed.port(cluster.host.settings.port)).into();
                let allowed = of_family(networks, Family::Ip6).collect();
                self.insert(Channel::Relayed, key, Endpoint::Fixed(endpoint), allowed);
            }
            return;
        };

        self.insert(
            Channel::Direct,
            key,
            initial,
            peer.allowed_ips(networks, AddressKind::Direct),
        );

        if cluster.relay_to(name).is_some()
            && let Some(transit) = member.tunnel_address(AddressKind::Transit)
        {
            let endpoint = Endpoint::Fixed((transit, announced.relayed_port()).into());
            let allowed = peer.allowed_ips(networks, AddressKind::Relayed);
            self.insert(Channel::Relayed, key, endpoint, allowed);
        }
    }

    /// Assigns a peer's transit address to the next hop: the peer itself on a relay, and the relay elsewhere.
    fn add_transit(&mut self, cluster: &Cluster, name: &str, member: &Member) {
        let next = if cluster.host.settings.is_relay {
            Some(name)
        } else {
            cluster.relay_to(name)
        };
        let key = next.and_then(|next| cluster.key(next));

        let direct = self.devices.entry(Channel::Direct).or_default();
        if let Some(next) = key.and_then(|key| direct.peers.get_mut(&key))
            && let Some(transit) = member.tunnel_address(AddressKind::Transit)
        {
            next.allowed.insert(transit.into());
        }
    }

    fn add_routes(
        &mut self,
        peer: &Peer<'_>,
        channel: Channel,
        networks: &[IpNet],
        endpoints: &BTreeSet<IpAddr>,
    ) {
        for net in networks {
            if let Some((to, route)) = peer.route(*net, channel)
                && self.devices.contains_key(&route.channel)
            {
                self.tunnels.routes.insert(to, route);
            }
        }

        if peer.member.announced.is_none() {
            return;
        }

        for address in peer.cluster.unique_addresses(peer.member) {
            let Some((to, route)) = peer.route(address.into(), channel) else {
                continue;
            };
            if !peer.is_shadowed(address) {
                self.pod_routes.insert(to, route);
            }
            if peer.needs_tunnel(address) && !endpoints.contains(&address) {
                self.tunnels.routes.insert(to, route);
            }
        }
    }
}

/// Returns `None` if this node has no pod CIDR of the family, which provides the source address.
fn route(cluster: &Cluster, to: IpNet, channel: Channel, mtu: Option<u32>) -> Option<(IpNet, TunnelRoute)> {
    let is_ipv6 = to.addr().is_ipv6();
    let source = cluster
        .own
        .pod_cidrs
        .iter()
        .map(|cidr| vxlan_address(*cidr))
        .find(|source| source.is_ipv6() == is_ipv6)?;
    let mtu = mtu.map(|mtu| if is_ipv6 { mtu.max(IPV6_MTU_MIN) } else { mtu });

    let route = TunnelRoute {
        channel,
        source,
        mtu: mtu.filter(|mtu| *mtu < cluster.host.mtu),
    };
    Some((to, route))
}
