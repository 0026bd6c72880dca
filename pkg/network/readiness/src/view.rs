//! The other nodes, as their Node objects describe them.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use svcnet_model::flannel::Announcement;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_model::types::{CidrList, ObjectKey};
use svcnet_model::wellknown::{CONDITION_POD_NETWORK, REASON_PEERS_SILENT};
use svcnet_runtime::shared_address::{AddressHolders, SharedAddress};
use svcnet_runtime::{Change, Index};

use crate::cause::Cause;
use crate::target::ProbeTarget;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The addresses to ping in its pod CIDR: the agent's, the bridge's for agents without one, and that of
    /// flannel's interface, because flannel has no bridge before the first pod.
    pub(crate) addresses: Vec<IpAddr>,
    /// The node's own address.
    pub(crate) host: Option<IpAddr>,
    /// Whether the peer's Node reports no fault, so that it is expected to reply. Other peers are probed too,
    /// because this host may drop their packets as well.
    pub(crate) healthy: bool,
}

#[derive(Debug, Default)]
pub(crate) struct View {
    own: String,
    /// The cluster CIDR, if it is verified. Pod CIDRs outside of it are not probed.
    pub(crate) range: Option<CidrList>,
    peers: Index<Peer>,
    holders: AddressHolders,
}

impl View {
    pub(crate) fn new(own: &str) -> Self {
        Self {
            own: own.to_string(),
            ..Self::default()
        }
    }

    pub(crate) fn observe(&mut self, change: Change<Node>) {
        self.holders.take(&change);
        self.peers.take(change, |node| {
            if node.metadata.name.as_ref() == Some(&self.own) {
                return None;
            }
            peer(node, self.range.as_ref())
        });
    }

    /// The peers, sorted by name.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (&String, &Peer)> {
        self.peers.iter().map(|(key, peer)| (&key.name, peer))
    }

    pub(crate) fn peer(&self, name: &str) -> Option<&Peer> {
        self.peers.get(&ObjectKey::new("", name))
    }

    /// This node's address, if another node has it too.
    pub(crate) fn shared_address(&self) -> Option<SharedAddress> {
        self.holders.shared_by(&self.own)
    }

    /// The nodes that are expected to reply. Among nodes with the same address, at most one can.
    pub(crate) fn expected(&self) -> impl Iterator<Item = &str> {
        self.peers()
            .filter(|(_, peer)| peer.healthy)
            .map(|(name, _)| name.as_str())
            .filter(|name| self.holders.shared_by(name).is_none())
    }

    /// Whether a missing reply is a fault even without a known cause.
    pub(crate) fn should_reply(&self, target: &ProbeTarget) -> bool {
        match target {
            ProbeTarget::Peer { node } => self.peer(node).is_some_and(|peer| peer.healthy),
            ProbeTarget::Service { .. } | ProbeTarget::Dns { .. } => true,
        }
    }

    /// Why a node does not reply, if the Nodes explain it: it shares an address with another node.
    pub(crate) fn cause(&self, target: &ProbeTarget) -> Option<Cause> {
        let ProbeTarget::Peer { node } = target else {
            return None;
        };

        let shared = match self.holders.shared_by(node) {
            Some(shared) => shared,
            None if self.should_reply(target) => self.shared_address()?,
            None => return None,
        };
        Some(Cause::SharedAddress { shared })
    }
}

/// Returns `None` for a node without a pod CIDR in the range, and for one whose agent or kubelet is down.
fn peer(node: &Node, range: Option<&CidrList>) -> Option<Peer> {
    let cidr = node::pod_cidrs(node).into_iter().next()?;
    if range.is_some_and(|range| !range.covers(cidr)) {
        return None;
    }

    let network_fault = node::condition(node, CONDITION_POD_NETWORK)
        .filter(|network| ConditionStatus::False.matches(&network.status));
    let ready = node::ready(node).filter(|ready| !ConditionStatus::Unknown.matches(&ready.status))?;
    // A peer that is unready only because its own peers are silent still counts as healthy. Otherwise, two
    // nodes that cannot reach each other would each blame the other and become ready again.
    let healthy = match network_fault {
        Some(fault) => fault.reason.as_deref() == Some(REASON_PEERS_SILENT),
        None => ConditionStatus::True.matches(&ready.status),
    };

    let mut addresses = Vec::new();
    if let Some(agent) = cidr.agent() {
        addresses.push(agent);
    }
    addresses.push(cidr.gateway());
    let name = node.metadata.name.as_deref().unwrap_or_default();
    if Announcement::of(node).is_some_and(|announced| announced.is_managed_by_flannel(name)) {
        addresses.push(cidr.net().network());
    }

    Some(Peer {
        host: node::internal_ips(node).next(),
        addresses,
        healthy,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use svcnet_model::flannel::{FlannelEndpoint, Vtep};
    use svcnet_model::types::MacAddr;

    use super::*;

    /// The view of n0000 on `count` ready nodes. Node N has the host address 172.16.0.0 + N.
    pub(crate) fn numbered(count: usize) -> View {
        let nodes = (0..count).map(|n| {
            let node = json!({
                "metadata": {"name": format!("n{n:04}")},
                "spec": {"podCIDR": format!("10.{}.{}.0/24", n / 256, n % 256)},
                "status": {
                    "conditions": [{"type": "Ready", "status": "True"}],
                    "addresses": [{
                        "type": "InternalIP",
                        "address": format!("172.16.{}.{}", n / 256, n % 256),
                    }],
                },
            });
            Arc::new(serde_json::from_value::<Node>(node).unwrap())
        });
        let mut view = View::new("n0000");
        view.observe(Change::Reset(nodes.collect()));
        view
    }

    fn node(name: &str, conditions: serde_json::Value) -> Arc<Node> {
        let node = json!({
            "metadata": { "name": name },
            "spec": { "podCIDRs": ["10.244.2.0/24"] },
            "status": { "conditions": conditions },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn network_fault(reason: &str) -> serde_json::Value {
        json!({ "type": "PodNetworkReady", "status": "False", "reason": reason })
    }

    /// Whether n1 considers a node with these conditions healthy; `None` if it is not a peer.
    fn is_healthy(conditions: serde_json::Value) -> Option<bool> {
        let mut view = View::new("n1");
        view.observe(Change::Reset(vec![
            node("n1", json!([{ "type": "Ready", "status": "True" }])),
            node("n2", conditions),
        ]));
        view.peer("n2").map(|peer| peer.healthy)
    }

    #[test]
    fn only_the_silence_of_a_node_that_should_answer_counts() {
        let ready = json!({ "type": "Ready", "status": "True" });
        let not_ready = json!({ "type": "Ready", "status": "False" });
        let unknown = json!({ "type": "Ready", "status": "Unknown" });

        assert_eq!(is_healthy(json!([ready])), Some(true));
        assert_eq!(is_healthy(json!([not_ready])), Some(false));
        assert_eq!(is_healthy(json!([unknown])), None);
        assert_eq!(is_healthy(json!([])), None);

        // A kubelet's Ready does not cover the pod network.
        assert_eq!(
            is_healthy(json!([ready, network_fault("Obstructed")])),
            Some(false)
        );
        assert_eq!(
            is_healthy(json!([not_ready, network_fault("PeersSilent")])),
            Some(true)
        );
        assert_eq!(is_healthy(json!([unknown, network_fault("PeersSilent")])), None);
    }

    #[test]
    fn peers_are_probed_at_the_agents_address_and_the_bridge() {
        let mut view = View::new("n1");
        let ready = json!([{ "type": "Ready", "status": "True" }]);

        view.observe(Change::Apply(node("n2", ready.clone())));
        let addresses: Vec<String> = view
            .peer("n2")
            .unwrap()
            .addresses
            .iter()
            .map(IpAddr::to_string)
            .collect();
        assert_eq!(addresses, ["10.244.2.254", "10.244.2.1"]);

        let mut with_flannel = (*node("n2", ready.clone())).clone();
        let endpoint = FlannelEndpoint {
            address: [172, 30, 0, 12].into(),
            vtep: Some(Vtep {
                mac: MacAddr::new([2, 0, 0, 0, 0, 9]),
                vni: Some(1),
            }),
        };
        let announced = Announcement {
            v4: Some(endpoint),
            v6: None,
        };

        let annotations = announced.annotations().into_iter();
        let annotations = annotations.filter_map(|(name, text)| Some((name.to_string(), text?)));
        with_flannel.metadata.annotations = Some(annotations.collect());

        view.observe(Change::Apply(Arc::new(with_flannel)));
        let addresses = &view.peer("n2").unwrap().addresses;
        assert_eq!(addresses.last(), Some(&[10, 244, 2, 0].into()));

        view.observe(Change::Delete(node("n2", ready.clone())));
        assert!(view.peer("n2").is_none());

        view.range = Some("10.250.0.0/16".parse().unwrap());
        view.observe(Change::Apply(node("n2", ready)));
        assert!(view.peer("n2").is_none(), "its pod network lies outside");
    }
}
