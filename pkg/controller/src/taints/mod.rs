//! Taints nodes that are not ready, unreachable or cordoned, and evicts pods from nodes that are down, as Kubernetes' node
//! lifecycle and taint eviction controllers do, with one difference: only pods with an owner are evicted. Pods without one
//! are processes or containers that were started on their node: nothing would replace them, and they work again when the
//! node is up.

mod desired;

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;
use svcnet_api::read::pod;
use svcnet_api::types::{ObjectKey, Pod};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer};
use svcnet_runtime::{Index, Informers};
use tokio::time::Instant;

use crate::pods::{self, Event, Key, node_of};
use crate::requests::{condition, delete, merge, patch_status, unless_gone};
use crate::versioned_index::Version;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Plan {
    Taint {
        node: ObjectKey,
        version: Version,
        taints: Vec<Taint>,
    },
    Evict {
        pod: ObjectKey,
        uid: String,
        node: ObjectKey,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Taint { node, taints, .. } => {
                let keys: Vec<String> = taints.iter().map(|t| format!("{}:{}", t.key, t.effect)).collect();
                write!(f, "taint node {node} [{}]", keys.join(", "))
            }
            Self::Evict { pod, node, .. } => write!(f, "evict pod {pod} from node {node}"),
        }
    }
}

#[derive(Debug, PartialEq)]
struct NodeState {
    version: Version,
    /// The taints that it should have, if they differ from the current ones.
    desired: Option<Vec<Taint>>,
    /// Key and time of the taint that evicts pods.
    dead: Option<(String, Timestamp)>,
}

/// A pod that its owner would replace.
#[derive(Debug, PartialEq)]
struct OwnedPod {
    uid: String,
    node: ObjectKey,
    tolerations: Vec<Toleration>,
}

#[derive(Default)]
pub(crate) struct TaintController {
    nodes: Index<NodeState>,
    pods: Index<OwnedPod>,
}

impl TaintController {
    /// Whether a pod has been on a node that is down for longer than it tolerates.
    fn is_due(&self, pod: &OwnedPod, now: Timestamp) -> bool {
        let dead = self.nodes.get(&pod.node).and_then(|node| node.dead.as_ref());
        dead.is_some_and(|(taint, since)| {
            let limit = desired::tolerated_for(&pod.tolerations, taint);
            limit.is_some_and(|limit| now.duration_since(*since) >= limit)
        })
    }
}

impl Controller for TaintController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "taints";
    const PERIOD: Duration = Duration::from_secs(5);

    fn watch(informers: &Informers) -> Events<Event> {
        pods::watch(informers)
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        match event {
            Event::Node(change) => {
                let updates = self.nodes.take(change, |node| {
                    Some(NodeState {
                        version: Version::of(&node.metadata),
                        desired: desired::taints(node, Timestamp::now()),
                        dead: desired::dead_since(node),
                    })
                });
                updates.into_iter().for_each(|update| mark(Key::Node(update.key)));
            }
            Event::Pod(change) => {
                self.pods.take(change, |pod| {
                    desired::has_owner(pod).then_some(())?;
                    Some(OwnedPod {
                        uid: pod.metadata.uid.clone()?,
                        node: node_of(pod)?,
                        tolerations: pod::tolerations(pod).to_vec(),
                    })
                });
            }
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.pods.is_synced()
    }

    fn plan(&mut self, key: &Key) -> Option<Plan> {
        match key {
            Key::Node(key) => {
                let node = self.nodes.get(key)?;
                Some(Plan::Taint {
                    node: key.clone(),
                    version: node.version.clone(),
                    taints: node.desired.clone()?,
                })
            }
            Key::Pod(key) => {
                let pod = self.pods.get(key)?;
                self.is_due(pod, Timestamp::now()).then(|| Plan::Evict {
                    pod: key.clone(),
                    uid: pod.uid.clone(),
                    node: pod.node.clone(),
                })
            }
        }
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let client = writer.client.clone();
        match plan {
            Plan::Taint {
                node,
                version,
                taints,
            } => {
                // The patch replaces the whole list, so it must apply to the state that the list was computed
                // from.
                let patch = json!({"metadata": version.precondition(), "spec": {"taints": taints}});
                unless_gone(merge::<Node>(&Api::all(client), &node.name, patch).await)
            }
            Plan::Evict { pod, uid, node } => {
                tracing::info!(
                    object.kind = "Pod",
                    object.ns = pod.namespace,
                    object.name = pod.name,
                    node = node.name,
                    "evicting a pod from a node that is down"
                );
                let pods: Api<Pod> = Api::namespaced(client, &pod.namespace);
                let name = pod.name;
                let (reason, message) = (
                    "DeletionByTaintManager",
                    "Taint manager: deleting due to NoExecute taint",
                );
                let condition = condition("DisruptionTarget", "True", Some(reason), Some(message));
                let patch = json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}});
                unless_gone(patch_status(&pods, &name, patch).await)?;
                delete(&pods, &name, &uid, DeleteParams::default()).await
            }
        }
    }

    fn tick(&mut self, _: Instant, mark: Mark<'_, Key>) {
        if !self.is_synced() {
            return;
        }
        let now = Timestamp::now();
        let due = self.pods.iter().filter(|(_, pod)| self.is_due(pod, now));
        due.for_each(|(key, _)| mark(Key::Pod(key.clone())));
    }
}
