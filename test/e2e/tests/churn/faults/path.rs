//! The path model: which parts of a cluster a connection depends on. A fault may affect a connection only if
//! it hits one of them.
//!
//! The API servers and etcd are only on the path to the API address. A server that is also a node is on the
//! paths of that node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::topology::{Name, Topology};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    /// A node or a site's router, as a whole.
    Host(Name),
    /// A LoadBalancer address or the API address, which is interrupted when it moves.
    Address(Ipv4Addr),
    /// The readiness of a node's pods as endpoints of Services.
    Endpoints(Name),
    Ingress(Name),
    Dns(Name),
    /// A node's mDNS responder and its server of the LAN zone.
    LanNames(Name),
    ApiServer(Name),
    /// The etcd cluster, which stalls while it elects a leader or servers fail over to another member.
    Datastore,
    BgpRouter,
    /// UDP through a node's WireGuard. TCP retransmits what a tunnel loses.
    TunnelledDatagrams(Name),
}

/// The node that picks the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Node(Name),
    HolderOf(Ipv4Addr),
    /// The next hop of the BGP router.
    NextHop(Name),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Via {
    PodAddress,
    Service,
    Ingress,
    Dns,
    /// The entry node answers by itself, for an address that it holds while the backends are ready.
    Mdns,
    LanZone,
    Api,
}

#[derive(Debug, Clone)]
pub(crate) struct Route {
    /// For a client on a node, this is that node. A client outside the cluster is on the entry node's
    /// network.
    pub(crate) entry: Entry,
    pub(crate) via: Via,
    /// The nodes of all possible backends.
    pub(crate) backends: Vec<Name>,
    pub(crate) is_udp: bool,
}

/// The choices that the cluster has made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) holders: BTreeMap<Ipv4Addr, Name>,
    /// The relay through which the first node sends to the second.
    pub(crate) relays: BTreeMap<(Name, Name), Name>,
}

pub(crate) fn path(route: &Route, topology: &Topology, layout: &Layout) -> BTreeSet<Component> {
    let mut parts = BTreeSet::new();
    let entry = match route.entry {
        Entry::Node(node) => node,
        Entry::HolderOf(address) => {
            parts.insert(Component::Address(address));
            layout.holders[&address]
        }
        Entry::NextHop(node) => {
            parts.insert(Component::BgpRouter);
            node
        }
    };
    parts.insert(Component::Host(entry));

    match route.via {
        Via::Ingress => _ = parts.insert(Component::Ingress(entry)),
        Via::Dns => _ = parts.insert(Component::Dns(entry)),
        Via::Mdns | Via::LanZone => _ = parts.insert(Component::LanNames(entry)),
        Via::Api => parts.extend([Component::ApiServer(entry), Component::Datastore]),
        Via::PodAddress | Via::Service => {}
    }

    for &backend in &route.backends {
        if route.via != Via::PodAddress {
            parts.insert(Component::Endpoints(backend));
        }
        if backend == entry {
            continue;
        }

        if route.via == Via::Mdns {
            parts.insert(Component::Host(backend));
            if let Some(router) = topology.host(backend).site {
                parts.insert(Component::Host(router));
            }
            continue;
        }

        // Requests and responses may use different relays.
        let relays = [(entry, backend), (backend, entry)].map(|pair| layout.relays.get(&pair).copied());
        let nodes: Vec<Name> = relays.into_iter().flatten().chain([entry, backend]).collect();
        let sites: BTreeSet<Option<Name>> = nodes.iter().map(|node| topology.host(node).site).collect();
        if sites.len() > 1 {
            parts.extend(sites.into_iter().flatten().map(Component::Host));
        }
        if route.is_udp && topology.wireguard {
            parts.extend(nodes.iter().copied().map(Component::TunnelledDatagrams));
        }
        parts.extend(nodes.into_iter().map(Component::Host));
    }

    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 200);

    fn parts(entry: Entry, via: Via, backends: &[Name], is_udp: bool) -> Vec<Component> {
        let layout = Layout {
            holders: [(ADDRESS, "n2")].into(),
            relays: [(("n5", "n3"), "n1")].into(),
        };
        let route = Route {
            entry,
            via,
            backends: backends.to_vec(),
            is_udp,
        };
        Vec::from_iter(path(&route, &Topology::named("wireguard-etcd"), &layout))
    }

    fn hosts(entry: Entry, backends: &[Name]) -> Vec<Name> {
        parts(entry, Via::Service, backends, false)
            .into_iter()
            .filter_map(|part| match part {
                Component::Host(name) => Some(name),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn a_path_has_its_nodes_relays_and_routers_and_no_other_host() {
        assert_eq!(hosts(Entry::Node("n3"), &["n3"]), ["n3"]);
        assert_eq!(hosts(Entry::Node("n3"), &["n4"]), ["n3", "n4"]);
        assert_eq!(hosts(Entry::Node("n2"), &["n4"]), ["home", "n2", "n4"]);
        assert_eq!(
            hosts(Entry::Node("n3"), &["n5"]),
            ["home", "n1", "n3", "n5", "shop"]
        );
        assert_eq!(
            hosts(Entry::HolderOf(ADDRESS), &["n1", "n5"]),
            ["n1", "n2", "n5", "shop"]
        );
    }

    #[test]
    fn a_path_has_only_the_roles_that_it_uses() {
        use Component::{Address, Dns, Endpoints, Host, Ingress, TunnelledDatagrams};

        assert_eq!(
            parts(Entry::Node("n1"), Via::Dns, &[], true),
            [Host("n1"), Dns("n1")]
        );
        assert_eq!(
            parts(Entry::Node("n1"), Via::PodAddress, &["n2"], true),
            [
                Host("n1"),
                Host("n2"),
                TunnelledDatagrams("n1"),
                TunnelledDatagrams("n2")
            ]
        );
        assert_eq!(
            parts(Entry::HolderOf(ADDRESS), Via::Ingress, &["n1"], false),
            [
                Host("n1"),
                Host("n2"),
                Address(ADDRESS),
                Endpoints("n1"),
                Ingress("n2")
            ]
        );
    }

    #[test]
    fn the_api_and_lan_names_use_no_tunnel() {
        use Component::{Address, ApiServer, Datastore, Endpoints, Host, LanNames};

        assert_eq!(
            parts(Entry::HolderOf(ADDRESS), Via::Api, &[], false),
            [Host("n2"), Address(ADDRESS), ApiServer("n2"), Datastore]
        );
        assert_eq!(
            parts(Entry::HolderOf(ADDRESS), Via::Mdns, &["n3"], true),
            [
                Host("home"),
                Host("n2"),
                Host("n3"),
                Address(ADDRESS),
                Endpoints("n3"),
                LanNames("n2")
            ]
        );
    }
}
