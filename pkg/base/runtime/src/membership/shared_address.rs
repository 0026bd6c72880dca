//! Finds nodes that have the same address, such as machines behind separate NATs: each VirtualBox machine of
//! Vagrant is 10.0.2.15.
//!
//! The node of a server keeps the address, because agents reach the server there. Otherwise, the node that
//! registered first does. All nodes evaluate the same Nodes, so they agree.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_model::wellknown::{ANNOTATION_ROLES, ROLE_SERVER, VERSION_SUFFIX};
use svcnet_model::wireguard::Announcement;

use crate::Change;

/// The maximum number of nodes listed in a text.
const LISTED_MAX: usize = 3;

/// An address of several nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedAddress {
    pub address: IpAddr,
    /// At least two names. The node that keeps the address comes first.
    pub nodes: Vec<String>,
}

impl SharedAddress {
    /// Whether the address belongs to another node, so that this one cannot be ready.
    pub fn is_taken_from(&self, node: &str) -> bool {
        self.nodes.first().is_none_or(|first| first != node)
    }
}

impl fmt::Display for SharedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed: Vec<&str> = self.nodes.iter().map(String::as_str).take(LISTED_MAX).collect();
        let names = match (self.nodes.len().saturating_sub(LISTED_MAX), listed.as_slice()) {
            (0, [others @ .., last]) => format!("{} and {last}", others.join(", ")),
            (more, _) => format!("{} and {more} other nodes", listed.join(", ")),
        };
        write!(
            f,
            "{names} have the same address, {}: start each of them with a --node-ip that other nodes can \
             reach",
            self.address
        )
    }
}

/// A node's priority for a shared address. The lowest rank keeps the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_agent_only: bool,
    registered_at: Timestamp,
}

#[derive(Debug, Clone)]
struct NodeEntry {
    rank: Rank,
    addresses: Vec<IpAddr>,
}

/// The nodes with each address.
#[derive(Debug, Clone, Default)]
pub struct AddressHolders {
    nodes: BTreeMap<String, NodeEntry>,
    /// The names of the nodes with each address, ordered by rank.
    holders: BTreeMap<IpAddr, BTreeSet<(Rank, String)>>,
}

impl AddressHolders {
    pub fn take(&mut self, change: &Change<Node>) {
        match change {
            Change::Reset(nodes) => {
                *self = Self::default();
                for node in nodes {
                    self.set(node);
                }
            }
            Change::Apply(node) => self.set(node),
            Change::Delete(node) => self.remove(node.metadata.name.as_deref().unwrap_or_default()),
        }
    }

    fn set(&mut self, node: &Node) {
        let name = node.metadata.name.clone().unwrap_or_default();
        self.remove(&name);
        if !is_alive(node) || !runs_svcnet(node) || has_wireguard(node) {
            return;
        }

        let created = node.metadata.creation_timestamp.as_ref();
        let rank = Rank {
            is_agent_only: !runs_server(node),
            registered_at: created.map_or(Timestamp::MAX, |time| time.0),
        };
        let addresses: Vec<IpAddr> = node::internal_ips(node).collect();

        for address in &addresses {
            let holders = self.holders.entry(*address).or_default();
            holders.insert((rank, name.clone()));
        }

        self.nodes.insert(name, NodeEntry { rank, addresses });
    }

    fn remove(&mut self, name: &str) {
        let Some(NodeEntry { rank, addresses }) = self.nodes.remove(name) else {
            return;
        };

        for address in addresses {
            if let Some(holders) = self.holders.get_mut(&address) {
                holders.remove(&(rank, name.to_string()));
                if holders.is_empty() {
                    self.holders.remove(&address);
                }
            }
        }
    }

    /// The first address of a node that another node has too.
    pub fn shared_by(&self, node: &str) -> Option<SharedAddress> {
        let entry = self.nodes.get(node)?;
        self.shared_with(node, &entry.addresses)
    }

    /// Like [`shared_by`](Self::shared_by), for a node with these addresses. The node ranks last if it has
    /// not registered them yet.
    pub fn shared_with(&self, node: &str, addresses: &[IpAddr]) -> Option<SharedAddress> {
        addresses.iter().find_map(|address| self.shared(*address, node))
    }

    fn shared(&self, address: IpAddr, node: &str) -> Option<SharedAddress> {
        let holders = self.holders.get(&address)?;
        let mut nodes: Vec<String> = holders.iter().map(|(_, name)| name.clone()).collect();
        if !nodes.iter().any(|name| name == node) {
            nodes.push(node.to_string());
        }

        if nodes.len() < 2 {
            return None;
        }
        Some(SharedAddress { address, nodes })
    }
}

/// Whether an agent or a kubelet runs on the node. Otherwise, another host may have taken over its address.
fn is_alive(node: &Node) -> bool {
    node::ready(node).is_some_and(|ready| !ConditionStatus::Unknown.matches(&ready.status))
}

/// Excludes the virtual nodes of other programs, which have the address of the host on which they run.
fn runs_svcnet(node: &Node) -> bool {
    roles(node).is_some()
        || node::system_info(node).is_some_and(|info| info.kubelet_version.ends_with(VERSION_SUFFIX))
}

/// WireGuard identifies a node by its key, and two sites behind NAT may use the same private address.
fn has_wireguard(node: &Node) -> bool {
    Announcement::of(node).is_some_and(|announced| !announced.leaving)
}

fn runs_server(node: &Node) -> bool {
    roles(node).is_some_and(|roles| roles.split(',').any(|role| role == ROLE_SERVER))
}

/// The comma-separated roles of the node's svcnet process.
fn roles(node: &Node) -> Option<&String> {
    node.metadata.annotations.as_ref()?.get(ANNOTATION_ROLES)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn node(name: &str, minute: u8, address: &str, ready: &str) -> Arc<Node> {
        let node = json!({
            "metadata": {
                "name": name,
                "creationTimestamp": format!("2026-01-01T00:{minute:02}:00Z"),
                "annotations": {"svcnet.io/roles": "overlay"},
            },
            "status": {
                "addresses": [
                    {"type": "InternalIP", "address": address},
                    {"type": "Hostname", "address": name},
                ],
                "conditions": [{"type": "Ready", "status": ready}],
            },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    const NAT: &str = "10.0.2.15";

    fn names(holders: &AddressHolders, node: &str) -> Vec<String> {
        holders.shared_by(node).map_or(Vec::new(), |shared| shared.nodes)
    }

    #[test]
    fn the_first_registered_node_keeps_the_address() {
        let mut holders = AddressHolders::default();
        holders.take(&Change::Reset(vec![
            node("n1", 0, "172.30.0.11", "True"),
            node("a", 2, NAT, "False"),
            node("b", 1, NAT, "True"),
        ]));
        assert_eq!(holders.shared_by("n1"), None);

        let shared = holders.shared_by("a").unwrap();
        assert_eq!(Some(&shared), holders.shared_by("b").as_ref());
        assert!(shared.is_taken_from("a"));
        assert!(!shared.is_taken_from("b"));
        assert_eq!(
            shared.to_string(),
            "b and a have the same address, 10.0.2.15: start each of them with a --node-ip that other \
             nodes can reach"
        );

        // A node that is about to register.
        let nat = [NAT.parse().unwrap()];
        assert_eq!(holders.shared_with("c", &nat).unwrap().nodes, ["b", "a", "c"]);
        assert_eq!(holders.shared_with("a", &nat).unwrap().nodes, ["b", "a"]);
        assert_eq!(holders.shared_with("c", &["192.0.2.1".parse().unwrap()]), None);
    }

    #[test]
    fn a_server_keeps_its_address_from_an_agent_that_registered_first() {
        let mut holders = AddressHolders::default();
        holders.take(&Change::Apply(node("agent", 0, NAT, "True")));
        let mut server = (*node("n1", 1, NAT, "False")).clone();
        holders.take(&Change::Apply(Arc::new(server.clone())));
        assert_eq!(names(&holders, "n1"), ["agent", "n1"]);

        let roles = server.metadata.annotations.as_mut().unwrap();
        roles.insert("svcnet.io/roles".to_string(), "overlay,server".to_string());
        holders.take(&Change::Apply(Arc::new(server)));
        assert_eq!(names(&holders, "agent"), ["n1", "agent"]);
    }

    #[test]
    fn the_address_of_a_node_that_is_gone_is_free() {
        let mut holders = AddressHolders::default();
        holders.take(&Change::Apply(node("a", 0, NAT, "True")));
        holders.take(&Change::Apply(node("b", 1, NAT, "True")));
        assert_eq!(names(&holders, "b"), ["a", "b"]);

        holders.take(&Change::Apply(node("a", 0, NAT, "Unknown")));
        assert_eq!(names(&holders, "b"), [""; 0]);

        holders.take(&Change::Apply(node("a", 0, NAT, "False")));
        assert_eq!(names(&holders, "b"), ["a", "b"]);

        holders.take(&Change::Apply(node("b", 1, "192.0.2.1", "True")));
        assert_eq!(names(&holders, "a"), [""; 0]);
        assert_eq!(names(&holders, "b"), [""; 0]);

        holders.take(&Change::Apply(node("b", 1, NAT, "True")));
        holders.take(&Change::Delete(node("a", 0, NAT, "False")));
        assert_eq!(names(&holders, "b"), [""; 0]);

        let mut virtual_node = (*node("virtual", 0, NAT, "True")).clone();
        virtual_node.metadata.annotations = None;
        holders.take(&Change::Apply(Arc::new(virtual_node)));
        assert_eq!(names(&holders, "b"), [""; 0]);
    }

    #[test]
    fn many_nodes_are_counted() {
        let shared = SharedAddress {
            address: NAT.parse().unwrap(),
            nodes: ["n1", "n2", "n3", "n4", "n5"].map(str::to_string).to_vec(),
        };
        assert!(
            shared
                .to_string()
                .starts_with("n1, n2, n3 and 2 other nodes have the same address"),
            "{shared}"
        );
    }
}
