//! The overlay's view of the cluster: addresses and pod CIDRs of the nodes, and the path MTU to each.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::flannel::{Announcement, vxlan_mac};
use svcnet_model::read::node;
use svcnet_model::types::{MacAddr, PodCidr};
use svcnet_model::wellknown::{ANNOTATION_ROLES, CONDITION_PROXY_MODE};
use svcnet_runtime::Index;
use svcnet_runtime::ops::shrink::Shrink as _;

use crate::tunnels::Tunnels;

/// The fields of a Node that concern the overlay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeNet {
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<PodCidr>,
    /// The annotations of svcnet or flannel.
    pub announced: Option<Announcement>,
}

impl NodeNet {
    pub fn of(node: &Node) -> Self {
        Self {
            addresses: node::internal_ips(node).collect(),
            pod_cidrs: node::pod_cidrs(node),
            announced: Announcement::of(node).filter(|announced| {
                let name = node.metadata.name.as_deref().unwrap_or_default();
                !announced.is_managed_by_flannel(name) || !has_legacy_agent(node)
            }),
        }
    }

    /// Where the node receives packets for its pods, if flannel serves them.
    pub(crate) fn flannel(&self, name: &str) -> Option<&Announcement> {
        self.announced
            .as_ref()
            .filter(|announced| announced.is_managed_by_flannel(name))
    }

    /// The addresses that the node may send VXLAN packets from.
    pub(crate) fn senders(&self) -> impl Iterator<Item = IpAddr> {
        let announced = self
            .announced
            .iter()
            .flat_map(|all| all.v4.iter().chain(&all.v6))
            .map(|end| end.address);
        self.addresses.iter().copied().chain(announced)
    }

    fn claims(&self, name: &str) -> Vec<Claim> {
        let macs: Vec<MacAddr> = match self.flannel(name) {
            Some(flannel) => flannel.vteps().map(|vtep| vtep.mac).collect(),
            None => vec![vxlan_mac(name)],
        };
        let pods = self.pod_cidrs.iter().copied().map(Claim::Pods);
        pods.chain(macs.into_iter().map(Claim::Mac)).collect()
    }
}

/// Whether a node runs an svcnet agent that does not annotate it, as in older releases. The flannel
/// annotations are then stale.
fn has_legacy_agent(node: &Node) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    node::condition(node, CONDITION_PROXY_MODE).is_some()
        && !annotations.is_some_and(|all| all.contains_key(ANNOTATION_ROLES))
}

/// A resource that only one node can own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Claim {
    Pods(PodCidr),
    /// The address of a VXLAN link.
    Mac(MacAddr),
}

#[derive(Debug, Clone, Default)]
pub struct View {
    pub own_name: String,
    /// Whether `--cluster-cidr` comes from the cluster's own server. If not, a pod CIDR outside it may mean
    /// that the flag is wrong rather than the Node.
    pub is_range_certain: bool,
    pub service_cidrs: Index<Vec<IpNet>>,
    nodes: BTreeMap<String, NodeNet>,
    claims: HashMap<Claim, BTreeSet<String>>,
    /// Path MTUs that are smaller than the link MTU.
    path_mtus: BTreeMap<String, u32>,
    /// Set while this node has WireGuard.
    pub(crate) tunnels: Option<Tunnels>,
}

impl View {
    pub fn new(own_name: impl Into<String>) -> Self {
        Self {
            own_name: own_name.into(),
            ..Self::default()
        }
    }

    pub fn own(&self) -> Option<&NodeNet> {
        self.node(&self.own_name)
    }

    /// All nodes except this one.
    pub fn peers(&self) -> impl Iterator<Item = (&str, &NodeNet)> {
        self.nodes
            .iter()
            .map(|(name, node)| (name.as_str(), node))
            .filter(|(name, _)| *name != self.own_name)
    }

    pub fn node(&self, name: &str) -> Option<&NodeNet> {
        self.nodes.get(name)
    }

    /// The path MTU to a node, if it is smaller than the link MTU.
    pub fn path_mtu(&self, name: &str) -> Option<u32> {
        self.path_mtus.get(name).copied()
    }

    pub fn path_mtus(&self) -> &BTreeMap<String, u32> {
        &self.path_mtus
    }

    pub fn set_path_mtu(&mut self, name: &str, mtu: Option<u32>) {
        match mtu {
            Some(mtu) => self.path_mtus.insert(name.to_string(), mtu),
            None => self.path_mtus.remove(name),
        };
    }

    /// The node that owns a pod CIDR. If several Nodes claim it by mistake, all nodes must agree on one: a
    /// node always keeps its own network, and otherwise the first by name wins.
    pub fn owner(&self, cidr: PodCidr) -> Option<&str> {
        let claimants = self.claims.get(&Claim::Pods(cidr))?;
        let owner = claimants.get(&self.own_name).or_else(|| claimants.first());
        owner.map(String::as_str)
    }

    /// The node that owns the MAC address of a VXLAN link. A node cannot take over the traffic of an svcnet
    /// node by announcing its address.
    pub(crate) fn mac_owner(&self, mac: MacAddr) -> Option<&str> {
        let claimants = self.claims.get(&Claim::Mac(mac))?;
        let derived_owner = claimants.iter().find(|name| vxlan_mac(name) == mac);
        derived_owner.or_else(|| claimants.first()).map(String::as_str)
    }

    /// The nodes whose entries may change when this one becomes `next`: itself, and those that claim the same
    /// resources.
    pub fn affected(&self, name: &str, next: Option<&NodeNet>) -> BTreeSet<String> {
        let mut affected = BTreeSet::from([name.to_string()]);
        for node in self.nodes.get(name).into_iter().chain(next) {
            for claim in node.claims(name) {
                if let Some(claimants) = self.claims.get(&claim) {
                    affected.extend(claimants.iter().cloned());
                }
            }
        }
        affected
    }

    /// Sets a node; `None` removes it.
    pub fn set(&mut self, name: &str, next: Option<NodeNet>) {
        let previous = self.nodes.remove(name);
        for claim in previous.iter().flat_map(|previous| previous.claims(name)) {
            if let Some(claimants) = self.claims.get_mut(&claim) {
                claimants.remove(name);
                if claimants.is_empty() {
                    self.claims.remove(&claim);
                    self.claims.shrink_if_sparse();
                }
            }
        }

        let Some(next) = next else {
            self.path_mtus.remove(name);
            return;
        };

        for claim in next.claims(name) {
            self.claims.entry(claim).or_default().insert(name.to_string());
        }
        self.nodes.insert(name.to_string(), next);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn has_announcement(roles: Option<&str>, condition: &str) -> bool {
        let mut node = json!({
            "metadata": {
                "name": "n2",
                "annotations": {
                    "flannel.alpha.coreos.com/backend-data": r#"{"VNI":1,"VtepMAC":"c6:3e:32:b2:0a:7f"}"#,
                    "flannel.alpha.coreos.com/backend-type": "vxlan",
                    "flannel.alpha.coreos.com/kube-subnet-manager": "true",
                    "flannel.alpha.coreos.com/public-ip": "172.30.0.12",
                    "svcnet.io/roles": roles,
                },
            },
            "status": {"conditions": [{"type": condition, "status": "True"}]},
        });
        if roles.is_none() {
            node["metadata"]["annotations"]
                .as_object_mut()
                .unwrap()
                .remove("svcnet.io/roles");
        }
        NodeNet::of(&serde_json::from_value(node).unwrap())
            .announced
            .is_some()
    }

    #[test]
    fn what_flannel_announced_before_an_older_agent_does_not_count() {
        assert!(has_announcement(None, "Ready"));
        assert!(has_announcement(Some("proxy"), "ProxyMode"));
        assert!(!has_announcement(None, "ProxyMode"));
    }
}
