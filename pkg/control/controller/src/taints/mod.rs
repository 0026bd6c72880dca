//! Taints nodes that have failed, are under pressure or are cordoned, and evicts pods that do not tolerate a
//! NoExecute taint, as Kubernetes' node lifecycle and taint eviction controllers do.
//!
//! An eviction is a graceful deletion. The pod stays until its node confirms, so an unreachable node never
//! causes a second copy of a StatefulSet's pod.

mod desired;
mod limiter;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer};
use svcnet_runtime::events::reference;
use svcnet_runtime::{Index, Informers, SharedKey};
use tokio::time::Instant;

use self::desired::NodeState;
use self::limiter::EvictionLimiter;
use crate::pods::{self, Event, Key, node_of};
use crate::requests::{delete, disruption_target, ignore_not_found, merge, patch_status};
use crate::versioned_index::Version;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Plan {
    Taint {
        node: ObjectKey,
        version: Version,
        taints: Vec<Taint>,
    },
    AddDefaultTolerations {
        pod: ObjectKey,
    },
    Evict {
        pod: ObjectKey,
        uid: String,
        generation: Option<i64>,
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
            Self::AddDefaultTolerations { pod } => write!(f, "add the default tolerations to pod {pod}"),
            Self::Evict { pod, node, .. } => write!(f, "evict pod {pod} from node {node}"),
        }
    }
}

#[derive(Debug, PartialEq)]
struct EvictablePod {
    uid: String,
    generation: Option<i64>,
    node: SharedKey,
    tolerations: Vec<Toleration>,
    has_controller: bool,
}

#[derive(Default)]
pub(crate) struct TaintController {
    nodes: Index<NodeState>,
    pods: Index<EvictablePod>,
    limiter: EvictionLimiter,
    /// Toleration timers by pod uid. As in Kubernetes, a new leader restarts them.
    timers: BTreeMap<String, Timer>,
}

/// Runs while a pod tolerates the taints of its node only for a limited time.
#[derive(Debug, Clone, Copy)]
struct Timer {
    since: Instant,
    is_due: bool,
}

impl EvictablePod {
    fn of(pod: &Pod) -> Option<Self> {
        if !desired::is_evictable(pod) {
            return None;
        }

        Some(Self {
            uid: pod.metadata.uid.clone()?,
            generation: pod.metadata.generation,
            node: node_of(pod)?,
            tolerations: pod::tolerations(pod).to_vec(),
            has_controller: pod
                .metadata
                .owner_references
                .iter()
                .flatten()
                .any(|owner| owner.controller == Some(true)),
        })
    }
}

impl TaintController {
    /// How long a pod may stay on its node; `None` means forever.
    fn tolerated_for(&self, pod: &EvictablePod) -> Option<Duration> {
        let node = self.nodes.get(&pod.node)?;
        // On a node without a kubelet, a pod without a controller is a process that recovers with the node.
        let failure_evicts = node.health.has_failed
            && self.limiter.allows(&pod.node, &node.health)
            && !self.limiter.is_total_outage()
            && (pod.has_controller || node.has_kubelet);

        let taints = node
            .no_execute_taints()
            .filter(|taint| failure_evicts || !desired::is_managed(taint));
        desired::tolerated_for(&pod.tolerations, taints)
    }

    fn plan_eviction(&mut self, key: &ObjectKey) -> Option<Plan> {
        let pod = self.pods.get(key)?;
        // The taint may have been removed since the last tick.
        let Some(limit) = self.tolerated_for(pod) else {
            self.timers.remove(&pod.uid);
            return None;
        };

        let timer = self.timers.get_mut(&pod.uid)?;
        timer.is_due = timer.since.elapsed() >= limit;
        if !timer.is_due {
            return None;
        }

        Some(Plan::Evict {
            pod: key.clone(),
            uid: pod.uid.clone(),
            generation: pod.generation,
            node: pod.node.to_value(),
        })
    }

    /// Pods that were stored before 0.3.0 lack the default tolerations. A kubelet that starts while its node
    /// is tainted as failed would reject them.
    fn needs_default_tolerations(&self, pod: &EvictablePod) -> bool {
        self.nodes
            .get(&pod.node)
            .is_some_and(NodeState::has_failed_kubelet)
            && !desired::tolerates_failure(&pod.tolerations)
    }

    fn update_limiter(&mut self, now: Instant, mark: Mark<'_, Key>) {
        let was_stopped = self.limiter.is_eviction_stopped();
        let before: Vec<bool> = self
            .nodes
            .iter()
            .map(|(key, node)| self.limiter.allows(key, &node.health))
            .collect();
        let nodes = self.nodes.iter().map(|(key, node)| (key, &node.health));
        self.limiter.update(nodes, now);

        match (was_stopped, self.limiter.is_eviction_stopped()) {
            (false, true) => tracing::warn!(
                "most nodes are not ready, so their pods are not evicted: check this server's network"
            ),
            (true, false) => {
                tracing::info!("enough nodes are ready again: evictions from failed nodes resume")
            }
            _ => {}
        }

        for ((key, node), allowed) in self.nodes.iter().zip(before) {
            if self.limiter.allows(key, &node.health) != allowed {
                mark(Key::Node(key.clone()));
            }
        }
    }

    fn update_timers(&mut self, now: Instant, mark: Mark<'_, Key>) {
        let before = std::mem::take(&mut self.timers);
        if self
            .nodes
            .iter()
            .all(|(_, node)| node.no_execute_taints().next().is_none())
        {
            return;
        }

        for (key, pod) in self.pods.iter() {
            let Some(limit) = self.tolerated_for(pod) else {
                continue;
            };
            let timer = before.get(&pod.uid);
            let since = timer.map_or(now, |timer| timer.since);
            let is_due = now.saturating_duration_since(since) >= limit;

            // Mark the pod only once, because the queue retries a failed eviction with back-off.
            if is_due && !timer.is_some_and(|timer| timer.is_due) {
                mark(Key::Pod(key.clone()));
            }
            self.timers.insert(pod.uid.clone(), Timer { since, is_due });
        }
    }
}

impl Controller for TaintController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "taints";
    const PERIOD: Duration = Duration::from_secs(1);

    fn watch(informers: &Informers) -> Events<Event> {
        pods::watch(informers)
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        match event {
            Event::Node(change) => {
                for update in self.nodes.take(change, |node| Some(NodeState::of(node))) {
                    let had_failed = update.old.is_some_and(|old| old.has_failed_kubelet());
                    if !had_failed
                        && self
                            .nodes
                            .get(&update.key)
                            .is_some_and(NodeState::has_failed_kubelet)
                    {
                        for (key, _) in self
                            .pods
                            .iter()
                            .filter(|(_, pod)| self.needs_default_tolerations(pod))
                        {
                            mark(Key::Pod(key.clone()));
                        }
                    }
                    mark(Key::Node(update.key));
                }
            }
            Event::Pod(change) => {
                for update in self.pods.take(change, EvictablePod::of) {
                    if self
                        .pods
                        .get(&update.key)
                        .is_some_and(|pod| self.needs_default_tolerations(pod))
                    {
                        mark(Key::Pod(update.key));
                    }
                }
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
                let may_evict = self.limiter.allows(key, &node.health);
                let taints = node.desired_taints(may_evict, Timestamp::now())?;

                Some(Plan::Taint {
                    node: key.clone(),
                    version: node.version.clone(),
                    taints,
                })
            }
            Key::Pod(key) => self.plan_eviction(key).or_else(|| {
                self.needs_default_tolerations(self.pods.get(key)?)
                    .then(|| Plan::AddDefaultTolerations { pod: key.clone() })
            }),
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
                // from. Null removes it, as Kubernetes omits an empty list.
                let taints = (!taints.is_empty()).then_some(taints);
                let patch = version.conditional(json!({"spec": {"taints": taints}}));
                ignore_not_found(merge::<Node>(&Api::all(client), &node.name, patch).await)
            }
            // Admission adds them to any update.
            Plan::AddDefaultTolerations { pod } => {
                let pods: Api<Pod> = Api::namespaced(client, &pod.namespace);
                ignore_not_found(merge(&pods, &pod.name, json!({})).await)
            }
            Plan::Evict {
                pod,
                uid,
                generation,
                node,
            } => {
                tracing::info!(
                    object.kind = "Pod",
                    object.ns = pod.namespace,
                    object.name = pod.name,
                    node = node.name,
                    "evicting a pod that does not tolerate a taint of its node"
                );

                let pods: Api<Pod> = Api::namespaced(client, &pod.namespace);
                let message = "Taint manager: deleting due to NoExecute taint";
                let condition = disruption_target(desired::REASON_EVICTED, message, generation);
                let patch = json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}});
                ignore_not_found(patch_status(&pods, &pod.name, patch).await)?;
                delete(&pods, &pod.name, &uid, DeleteParams::default()).await?;

                let object_ref = reference::<Pod>(&pod, uid.as_str());
                let text = format!("Marking for deletion Pod {pod}");
                writer.recorder.normal(object_ref, "TaintManagerEviction", text);
                Ok(())
            }
        }
    }

    fn tick(&mut self, now: Instant, mark: Mark<'_, Key>) {
        if self.is_synced() {
            self.update_limiter(now, mark);
            self.update_timers(now, mark);
        }
    }
}

#[cfg(test)]
mod tests;
