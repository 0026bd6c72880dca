//! Assigns a pod CIDR to each node from the cluster's.
//!
//! A network belongs to a node from the moment it is chosen, before it is written, until the Node is deleted:
//! after a failed write or a lost response, the node gets the same network.
//!
//! If a Node is deleted while pods run on it and then registers again, it requests the network of those pods.
//! It gets that network unless it was assigned to another node in the meantime.

mod admission;
mod networks;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, ResourceExt as _};
use serde_json::json;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::node;
use svcnet_model::types::{CidrList, ObjectKey, PodCidr};
use svcnet_model::wellknown::ANNOTATION_POD_NETWORKS;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::events::reference;
use svcnet_runtime::{Change, Informers, Scope, Update};

use crate::family::join_networks;
use crate::requests::{condition, merge, patch_status};
use crate::versioned_index::{Version, VersionedIndex};

pub use admission::PodNetworkAdmission;
pub use networks::NetworkTooSmall;
use networks::NodeNetworks;

const CONDITION: &str = "NetworkUnavailable";
const REASON_EXHAUSTED: &str = "CIDRNotAvailable";
const REASON_ASSIGNED: &str = "CIDRAssigned";

pub(crate) struct NodeNetworkController {
    nodes: VersionedIndex<NodeState>,
    networks: NodeNetworks,
    /// The networks that each node has, or that are about to be written.
    assigned: BTreeMap<ObjectKey, Vec<IpNet>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeState {
    pod_cidrs: Vec<IpNet>,
    /// The networks of the node's running pods.
    requested: Vec<IpNet>,
    /// Whether the node has the condition that reports an exhausted cluster CIDR.
    is_unavailable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    node: String,
    version: Version,
    write: Write,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Write {
    Assign { nets: Vec<IpNet>, clear_condition: bool },
    ClearCondition,
    SetCondition,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        match &self.write {
            Write::Assign { nets, .. } => write!(f, "assign pod network {} to {node}", join_networks(nets)),
            Write::ClearCondition => write!(f, "clear condition {CONDITION} of {node}"),
            Write::SetCondition => write!(f, "set condition {CONDITION} of {node}"),
        }
    }
}

/// Whether the cluster's network can be divided among nodes.
pub(crate) fn check(cluster: &CidrList) -> Result<(), NetworkTooSmall> {
    NodeNetworks::new(cluster).map(|_| ())
}

impl NodeNetworkController {
    pub(crate) fn new(cluster: &CidrList) -> Result<Self, NetworkTooSmall> {
        Ok(Self {
            nodes: VersionedIndex::default(),
            networks: NodeNetworks::new(cluster)?,
            assigned: BTreeMap::new(),
        })
    }

    fn release(&mut self, node: &ObjectKey, mark: Mark<'_, ObjectKey>) {
        let Some(nets) = self.assigned.remove(node) else {
            return;
        };

        for net in nets {
            let is_shared = self.assigned.values().flatten().any(|other| *other == net);
            if !is_shared {
                self.networks.release(net);
            }
        }

        for (key, node) in self.nodes.iter() {
            if node.pod_cidrs.is_empty() {
                mark(key.clone());
            }
        }
    }
}

impl NodeState {
    fn of(object: &Node) -> Self {
        let requested = match object.annotations().get(ANNOTATION_POD_NETWORKS) {
            Some(nets) => nets.split(',').filter_map(|net| net.parse().ok()).collect(),
            None => Vec::new(),
        };

        Self {
            requested,
            pod_cidrs: node::pod_cidrs(object).into_iter().map(PodCidr::net).collect(),
            is_unavailable: node::condition(object, CONDITION).is_some_and(|condition| {
                ConditionStatus::True.matches(&condition.status)
                    && condition.reason.as_deref() == Some(REASON_EXHAUSTED)
            }),
        }
    }
}

impl Controller for NodeNetworkController {
    type Key = ObjectKey;
    type Event = Change<Node>;
    type Plan = Plan;

    const NAME: &'static str = "node-networks";
    const PERIOD: Duration = Duration::from_secs(60);

    fn watch(informers: &Informers) -> Events<Change<Node>> {
        Events::from_iter([changes(informers, Scope::default(), |change| change)])
    }

    fn observe(&mut self, change: Change<Node>, mark: Mark<'_, ObjectKey>) {
        for Update { key, .. } in self.nodes.take(change, |node| Some(NodeState::of(node))) {
            let Some((_, node)) = self.nodes.get(&key) else {
                self.release(&key, mark);
                continue;
            };

            let nets = node.pod_cidrs.clone();
            if !nets.is_empty() && self.assigned.get(&key) != Some(&nets) {
                self.release(&key, mark);
                for net in &nets {
                    let was_free = self.networks.occupy(*net);
                    if !was_free {
                        tracing::warn!(
                            node = key.name,
                            net = %net,
                            reason = "Overlap",
                            "two nodes have the same pod network"
                        );
                    }
                }
                self.assigned.insert(key.clone(), nets);
            }

            mark(key);
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        let (version, node) = self.nodes.get(key)?;
        let write = if node.pod_cidrs.is_empty() {
            let nets = self
                .assigned
                .get(key)
                .cloned()
                .or_else(|| self.networks.allocate_exact(&node.requested))
                .or_else(|| self.networks.allocate());
            match nets {
                Some(nets) => {
                    self.assigned.insert(key.clone(), nets.clone());
                    Write::Assign {
                        nets,
                        clear_condition: node.is_unavailable,
                    }
                }
                None if node.is_unavailable => return None,
                None => Write::SetCondition,
            }
        } else if node.is_unavailable {
            Write::ClearCondition
        } else {
            return None;
        };

        Some(Plan {
            node: key.name.clone(),
            version: version.clone(),
            write,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Change<Node>>) -> Result<(), kube::Error> {
        let Plan { node, version, write } = plan;
        let nodes: Api<Node> = Api::all(writer.client.clone());
        let assigned = condition(
            CONDITION,
            ConditionStatus::False,
            Some(REASON_ASSIGNED),
            Some("assigned a pod network to the node"),
        );

        let condition = match write {
            Write::Assign {
                nets,
                clear_condition,
            } => {
                let nets: Vec<String> = nets.iter().map(ToString::to_string).collect();
                let patch = version.conditional(json!({
                    "metadata": {"annotations": {ANNOTATION_POD_NETWORKS: null}},
                    "spec": {"podCIDR": nets.first(), "podCIDRs": nets},
                }));
                let stored = merge(&nodes, &node, patch).await?;

                tracing::info!(
                    object.kind = "Node",
                    object.name = node,
                    nets = nets.join(","),
                    "assigned a pod network"
                );

                if !clear_condition {
                    writer.stored(|change| change, stored);
                    return Ok(());
                }
                assigned
            }
            Write::ClearCondition => assigned,
            Write::SetCondition => {
                tracing::warn!(
                    object.kind = "Node",
                    object.name = node,
                    reason = REASON_EXHAUSTED,
                    "no pod network is left"
                );

                let object_ref = reference::<Node>(&ObjectKey::new("", &node), version.uid);
                let message = format!("Node {node} status is now: {REASON_EXHAUSTED}");
                writer.recorder.warning(object_ref, REASON_EXHAUSTED, message);

                let message = "no pod network is left in the cluster CIDR";
                condition(
                    CONDITION,
                    ConditionStatus::True,
                    Some(REASON_EXHAUSTED),
                    Some(message),
                )
            }
        };

        let patch = json!({"status": {"conditions": [condition]}});
        let stored = patch_status(&nodes, &node, patch).await?;
        writer.stored(|change| change, stored);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
