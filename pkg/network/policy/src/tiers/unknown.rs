//! Extends a Deny rule for pods to the connections whose pod a node cannot know. A selector only matches known
//! addresses, which fails closed in an Accept rule, but would fail open here.
//!
//! - A pod of another node runs before its address is in the API. So the rule covers the addresses of the pod
//!   networks that belong to no known pod.
//! - Another node chooses the endpoint of its node port, and sees only the masqueraded address of the client.
//!   Neither node knows both ends, so an egress rule covers the node ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::selector::LabelSelector;
use svcnet_model::types::PodCidr;

use super::model::{Action, ClusterRule};
use crate::model::{Block, Direction, Peer, Port, PortMatch, Protocol, Rule};

/// The default of `--service-node-port-range`. The API does not publish the actual range.
const NODE_PORTS: PortMatch = PortMatch::Range(30000, 32767);

impl ClusterRule {
    pub(super) fn denies_pods(&self) -> bool {
        let mut peers = self.matches.peers.iter().flatten();
        self.action == Action::Deny && peers.any(|peer| matches!(peer, Peer::Pods(_)))
    }

    /// The rule for all addresses that pods may have. It applies only to those of no known pod.
    pub(super) fn for_unknown_pods(&self, direction: Direction, networks: &[PodCidr]) -> Option<Self> {
        if !self.denies_pods() || networks.is_empty() {
            return None;
        }

        let mut peers = Vec::new();
        for &network in networks {
            peers.push(Peer::Block(Block {
                net: network.net(),
                except: node_addresses(network),
            }));
        }

        // An unknown pod may have a named port at any number.
        let mut ports = self.matches.ports.clone();
        for port in ports.iter_mut().flatten() {
            if direction == Direction::Egress && matches!(port.at, PortMatch::Named(_)) {
                port.at = PortMatch::Any;
            }
        }
        Some(self.extension("unknown pods", peers, ports))
    }

    /// The rule for the node ports of this rule's protocols. Any of them may forward to any port of a pod.
    pub(super) fn for_node_ports(&self, direction: Direction, networks: &[PodCidr]) -> Option<Self> {
        if !self.denies_pods() || direction != Direction::Egress {
            return None;
        }

        let mut peers = Vec::new();
        for net in networks.iter().copied().flat_map(node_addresses) {
            peers.push(Peer::Block(Block {
                net,
                except: Vec::new(),
            }));
        }

        let protocols: BTreeSet<Protocol> = match &self.matches.ports {
            Some(ports) => ports.iter().map(|port| port.protocol).collect(),
            None => Protocol::ALL.into(),
        };
        let ports = protocols.into_iter().map(|protocol| Port {
            protocol,
            at: NODE_PORTS,
        });

        let mut rule = self.extension("node ports", peers, Some(ports.collect()));
        rule.nodes.push(LabelSelector::everything());
        Some(rule)
    }

    fn extension(&self, subject: &str, peers: Vec<Peer>, ports: Option<Vec<Port>>) -> Self {
        Self {
            name: format!("{}, which covers {subject}", self.name),
            action: Action::Deny,
            matches: Rule {
                peers: Some(peers),
                ports,
            },
            nodes: Vec::new(),
            domains: Vec::new(),
        }
    }
}

/// The addresses of a pod network that its node uses itself, also to masquerade external clients.
fn node_addresses(network: PodCidr) -> Vec<IpNet> {
    let mut addresses: Vec<IpAddr> = vec![network.net().network(), network.gateway()];
    addresses.extend(network.relay());
    addresses.into_iter().map(IpNet::from).collect()
}
