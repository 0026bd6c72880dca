//! Resolves the addresses in conntrack entries and policy drops to workloads, nodes and Services.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::Serialize;
use svcnet_model::read::{endpoint_slice, node, pod, service};
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_why::Cluster;
use svcnet_why::cluster::published_addresses;

use crate::conntrack_flows::FlowQuery;
use crate::policy_groups::workload_name;

/// One end of a flow, as the dashboard shows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Peer {
    pub(crate) kind: PeerKind,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) namespace: String,
    pub(crate) name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PeerKind {
    /// The pods of one controller, or a pod without one.
    Workload,
    /// A Service whose endpoint is not a pod.
    Service,
    /// Processes on any node's network: the ingress, kubelets, relays.
    Nodes,
    Ingress,
    /// An address in a pod CIDR that no longer belongs to a pod.
    Unknown,
    External,
}

/// The owner of a cluster address.
#[derive(Debug, Clone)]
pub(crate) struct Owner {
    pub(crate) peer: Peer,
    pub(crate) node: String,
    /// The pod or node, as a source for `svcnet why`.
    pub(crate) source: String,
}

#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    owners: HashMap<IpAddr, Owner>,
    pod_networks: Vec<(IpNet, String)>,
    services: HashMap<Frontend, ObjectKey>,
    /// The Services of each endpoint.
    endpoints: HashMap<(SocketAddr, Protocol), Vec<String>>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum Frontend {
    Address(SocketAddr, Protocol),
    NodePort(u16, Protocol),
}

impl PeerKind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Workload => "Workload",
            Self::Service => "Service",
            Self::Nodes => "Nodes",
            Self::Ingress => "Ingress",
            Self::Unknown => "Unknown",
            Self::External => "External",
        }
    }
}

impl Peer {
    pub(crate) fn new(kind: PeerKind, namespace: &str, name: impl ToString) -> Self {
        Self {
            kind,
            namespace: namespace.to_string(),
            name: name.to_string(),
        }
    }
}

impl AddressBook {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let mut book = Self::default();
        book.add_nodes(cluster);
        book.add_pods(cluster);
        book.add_services(cluster);
        book
    }

    fn add_nodes(&mut self, cluster: &Cluster) {
        for object in &cluster.nodes {
            let name = object.metadata.name.clone().unwrap_or_default();
            let mut addresses: Vec<IpAddr> = node::addresses(object).collect();
            for cidr in node::pod_cidrs(object) {
                // The addresses of the overlay's device, the pods' gateway, the relays and the agent.
                addresses.extend([cidr.net().network(), cidr.gateway()]);
                if let Some(relay) = cidr.relay() {
                    addresses.push(relay);
                }
                if let Some(agent) = cidr.agent() {
                    addresses.push(agent);
                }
                self.pod_networks.push((cidr.net(), name.clone()));
            }

            let owner = Owner {
                peer: Peer::new(PeerKind::Nodes, "", "nodes"),
                node: name.clone(),
                source: name,
            };
            for address in addresses {
                self.owners.insert(address, owner.clone());
            }
        }
    }

    fn add_pods(&mut self, cluster: &Cluster) {
        for object in &cluster.pods {
            if pod::is_on_host_network(object) || pod::has_finished(object) {
                continue;
            }

            let key = ObjectKey::of(&object.metadata);
            let owner = Owner {
                peer: Peer::new(PeerKind::Workload, &key.namespace, workload_name(object)),
                node: pod::node_name(object).unwrap_or_default().to_string(),
                source: key.to_string(),
            };
            for address in pod::addresses(object) {
                self.owners.insert(address, owner.clone());
            }
        }
    }

    fn add_services(&mut self, cluster: &Cluster) {
        for object in &cluster.services {
            let key = ObjectKey::of(&object.metadata);
            for port in service::ports(object) {
                let addresses = service::cluster_ips(object)
                    .chain(published_addresses(object))
                    .chain(service::external_ips(object));
                for address in addresses {
                    let frontend = Frontend::Address(SocketAddr::new(address, port.number), port.protocol);
                    self.services.insert(frontend, key.clone());
                }
                if let Some(node_port) = port.node_port {
                    self.services
                        .insert(Frontend::NodePort(node_port, port.protocol), key.clone());
                }
            }
        }

        for slice in &cluster.slices {
            let Some(name) = endpoint_slice::service(slice) else {
                continue;
            };

            let key = ObjectKey::new(slice.metadata.namespace.as_deref().unwrap_or_default(), name);
            for address in endpoint_slice::endpoints(slice).filter_map(|endpoint| endpoint.address()) {
                for (_, protocol, port) in endpoint_slice::ports(slice) {
                    self.endpoints
                        .entry((SocketAddr::new(address, port), protocol))
                        .or_default()
                        .push(key.to_string());
                }
            }
        }
    }

    pub(crate) fn query(&self) -> FlowQuery {
        let mut pod_networks: BTreeSet<IpNet> = self.pod_networks.iter().map(|(net, _)| *net).collect();
        let mut node_addresses = Vec::new();
        for (address, owner) in &self.owners {
            if owner.peer.kind == PeerKind::Nodes {
                node_addresses.push(*address);
                continue;
            }

            // Other network plugins ignore `podCIDR`. Blocks of 256 addresses keep the query small.
            let host = IpNet::from(*address);
            if let Ok(block) = IpNet::new(*address, host.prefix_len() - 8) {
                pod_networks.insert(block.trunc());
            }
        }

        FlowQuery {
            pod_networks: IpNet::aggregate(&pod_networks.into_iter().collect()),
            node_addresses,
        }
    }

    /// Returns the owner of an address, or `None` if it is external. `local_node` is the node that observed
    /// it.
    pub(crate) fn owner(&self, address: IpAddr, local_node: &str) -> Option<Owner> {
        if let Some(owner) = self.owners.get(&address) {
            return Some(owner.clone());
        }
        if address.is_loopback() {
            return Some(Owner {
                peer: Peer::new(PeerKind::Nodes, "", "nodes"),
                node: local_node.to_string(),
                source: local_node.to_string(),
            });
        }

        let (_, node) = self.pod_networks.iter().find(|(net, _)| net.contains(&address))?;
        Some(Owner {
            peer: Peer::new(PeerKind::Unknown, "", "deleted pods"),
            node: node.clone(),
            source: address.to_string(),
        })
    }

    /// The Service with this address and port, or else with this node port.
    pub(crate) fn find_service(&self, address: SocketAddr, protocol: Protocol) -> Option<&ObjectKey> {
        let frontend = Frontend::Address(SocketAddr::new(address.ip(), address.port()), protocol);
        if let Some(service) = self.services.get(&frontend) {
            return Some(service);
        }

        let is_node = address.ip().is_loopback()
            || self
                .owners
                .get(&address.ip())
                .is_some_and(|owner| owner.peer.kind == PeerKind::Nodes);
        if !is_node {
            return None;
        }
        self.services.get(&Frontend::NodePort(address.port(), protocol))
    }

    /// The Services that have this endpoint.
    pub(crate) fn endpoint_services(&self, endpoint: SocketAddr, protocol: Protocol) -> &[String] {
        self.endpoints
            .get(&(endpoint, protocol))
            .map_or(&[], Vec::as_slice)
    }
}
