//! The addresses at which a direct path to a peer may exist.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::RANGE;
use super::view::{Cluster, Member};

/// The step between ports that a node behind NAT may move to: every fourth port after the configured one,
/// which leaves room for its other channels.
const PORT_STEP: u16 = 4;
const PORT_STEPS: u16 = 250;

/// Chooses the port of this node's direct channel; `current` is the port in use.
///
/// A NAT can preserve the port for only one of the nodes behind it. It maps the others to a different port
/// for each destination, which their peers cannot guess. So when nodes behind one NAT share a port, all but
/// the oldest move to another port, and stay there. The oldest moves too if another node got the NAT mapping
/// first.
pub(super) fn own_port(cluster: &Cluster, current: Option<u16>) -> u16 {
    let Cluster { host, own, peers, .. } = cluster;
    let configured = host.settings.port;
    let has_flannel = peers.values().any(|member| member.flannel.is_some());
    if host.settings.is_relay || host.settings.endpoint.is_some() || has_flannel {
        return configured;
    }
    let ports = (0..=PORT_STEPS).map_while(|step| {
        configured
            .checked_add(step * PORT_STEP)
            .filter(|port| *port < u16::MAX)
    });
    let current = current.or(own.announced.as_ref().map(|announced| announced.port));
    let current = ports
        .clone()
        .find(|port| Some(*port) == current)
        .unwrap_or(configured);
    if cluster.site(&host.name).is_none() {
        return current;
    }
    let (mut older, mut taken, mut must_move) = (0, BTreeSet::new(), false);
    for (name, member) in peers.iter().filter(|(name, _)| cluster.is_at_same_site(name)) {
        let port = member.announced.as_ref().map(|announced| announced.port);
        let is_older = (member.created, name) < (own.created, &host.name);
        older += usize::from(is_older);
        must_move |= is_older && port == Some(current);
        taken.extend(port);
    }
    let mut seen = cluster.seen(&host.name);
    must_move |= current == configured && !taken.is_empty() && seen.any(|seen| seen.port() != current);
    // Nodes that move at the same time begin their search at different ports.
    let free = ports.skip(older + 1).find(|port| !taken.contains(port));
    free.filter(|_| must_move).unwrap_or(current)
}

/// The endpoints to try, shortest path first.
pub(super) fn candidates(cluster: &Cluster, name: &str, member: &Member) -> Vec<SocketAddr> {
    let host = &cluster.host;
    let Some(announced) = &member.announced else {
        let address = member.flannel.and_then(|flannel| flannel.v4);
        return Vec::from_iter(address.map(|address| (address, host.settings.port).into()));
    };
    let at = |address: &IpAddr| SocketAddr::new(*address, announced.port);
    let own = std::iter::once(&announced.address).chain(&member.addresses);
    let is_on_link = |address: &&IpAddr| host.is_on_link(**address);
    let mut all: Vec<SocketAddr> = own.clone().filter(is_on_link).map(at).collect();
    let (is_at_same_site, site) = (cluster.is_at_same_site(name), cluster.site(name));
    // Nodes at the same site could otherwise settle on hairpinning through their NAT.
    let are_neighbours = is_at_same_site && !all.is_empty();
    all.extend(announced.endpoint.filter(|_| !are_neighbours || site.is_none()));
    if is_at_same_site {
        all.extend(own.clone().map(at));
    }
    all.extend(cluster.seen(name).filter(|_| !are_neighbours));
    if member.is_server && !member.addresses.iter().any(|address| host.api.contains(address)) {
        all.extend(host.api.iter().map(at));
    }
    all.extend(
        own.filter(|address| !is_behind_nat(cluster, name, **address))
            .map(at),
    );
    let mut candidates = Vec::new();
    for endpoint in all {
        if is_usable(cluster, endpoint.ip()) && !candidates.contains(&endpoint) {
            candidates.push(endpoint);
        }
    }
    candidates
}

fn is_usable(cluster: &Cluster, address: IpAddr) -> bool {
    let host = &cluster.host;
    let mut own = std::iter::once(&host.address).chain(&cluster.own.addresses);
    let is_special = address.is_loopback() || address.is_unspecified() || address.is_multicast();
    let enters_tunnel = host.cluster_cidr.contains(address) || RANGE.contains(&address);
    own.any(|own| own.is_ipv4() == address.is_ipv4())
        && !(is_special || enters_tunnel || host.addresses.contains(&address))
}

/// Whether an address of a peer is in the private network of another site, to which this host has no route.
pub(super) fn is_behind_nat(cluster: &Cluster, name: &str, address: IpAddr) -> bool {
    cluster.site(name).is_some() && !cluster.is_at_same_site(name) && is_foreign(cluster, address)
}

/// Whether an address is private and not part of this host's own networks.
pub(super) fn is_foreign(cluster: &Cluster, address: IpAddr) -> bool {
    let is_private = match address {
        // Include 100.64.0.0/10, used for carrier-grade NAT (RFC 6598).
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    };
    let host = &cluster.host;
    is_private && !host.api.contains(&address) && !host.routed.iter().any(|net| net.contains(&address))
}
