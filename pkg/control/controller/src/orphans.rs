//! Force-deletes pods whose deletion no node will ever confirm, as Kubernetes' pod garbage collector does
//! (pkg/controller/podgc): pods whose Node no longer exists, and terminating pods that have no node or an
//! out-of-service one. A Node that registers again in time keeps its pods, and so does one that is merely
//! unreachable: they may still be running.
//!
//! It also limits the number of finished pods, because nothing else deletes those that a kubelet has evicted
//! or rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;
use svcnet_model::read::{node, pod};
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer};
use svcnet_runtime::lenient::Lenient as _;
use svcnet_runtime::{Index, Informers, SharedKey};
use tokio::time::Instant;

use crate::pods::{self, Event, node_of};
use crate::requests::{delete, disruption_target, ignore_not_found, patch_status};

/// How long a Node may be missing before its pods are deleted (`quarantineTime`).
const QUARANTINE: Duration = Duration::from_secs(40);
/// `--terminated-pod-gc-threshold` of kube-controller-manager.
const FINISHED_MAX: usize = 12_500;
/// With this taint, an administrator asserts that a node is powered off.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

#[derive(Debug, Clone, PartialEq, Eq)]
struct PodState {
    uid: String,
    node: Option<SharedKey>,
    generation: Option<i64>,
    created_second: i64,
    finished: bool,
    /// Whether its kubelet has terminated it, for example to free resources.
    is_evicted: bool,
    is_terminating: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    InService,
    /// Not ready, and tainted as out of service.
    OutOfService,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    NodeDeleted,
    NodeOutOfService,
    NeverScheduled,
    TooManyFinished,
}

/// Deletes a pod, unless the cause no longer holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    key: ObjectKey,
    pod: PodState,
    cause: Cause,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        let node = self.pod.node_name();
        match self.cause {
            Cause::NodeDeleted => write!(f, "delete pod {key}: its node {node} no longer exists"),
            Cause::NodeOutOfService => write!(f, "delete pod {key}: its node {node} is out of service"),
            Cause::NeverScheduled => write!(f, "delete pod {key}: it is terminating without a node"),
            Cause::TooManyFinished => write!(f, "delete pod {key}: over {FINISHED_MAX} pods have finished"),
        }
    }
}

#[derive(Default)]
pub(crate) struct OrphanController {
    nodes: Index<NodeState>,
    pods: Index<PodState>,
    /// Missing nodes that pods are bound to, with the time when each was first found missing.
    missing: BTreeMap<ObjectKey, Instant>,
    /// The uids of the finished pods beyond [`FINISHED_MAX`] at the last tick.
    surplus: BTreeSet<String>,
}

impl PodState {
    /// `None` if the pod is only waiting for finalizers.
    fn of(pod: &Pod) -> Option<Self> {
        let finished = pod::has_finished(pod);
        if finished && pod.metadata.deletion_grace_period_seconds == Some(0) {
            return None;
        }

        let created = pod.metadata.creation_timestamp.as_ref();
        let disruption = pod::condition(pod, "DisruptionTarget").and_then(|target| target.reason.as_deref());
        Some(Self {
            uid: pod.metadata.uid.clone()?,
            node: node_of(pod),
            generation: pod.metadata.generation,
            created_second: created.map_or(0, |time| time.0.as_second()),
            finished,
            is_evicted: disruption == Some("TerminationByKubelet"),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
        })
    }

    fn node_name(&self) -> &str {
        self.node.as_ref().map_or("", |node| &node.name)
    }
}

impl NodeState {
    fn of(node: &Node) -> Self {
        let is_tainted = node::taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE);
        if is_tainted && !node::is_ready(node) {
            Self::OutOfService
        } else {
            Self::InService
        }
    }
}

impl OrphanController {
    fn has_quarantine_passed(&self, node: &ObjectKey) -> bool {
        self.missing
            .get(node)
            .is_some_and(|since| since.elapsed() >= QUARANTINE)
    }

    /// Selects the finished pods to delete: evicted ones first, then the oldest.
    fn select_surplus(&mut self, mark: Mark<'_, ObjectKey>) {
        self.surplus.clear();
        let mut finished: Vec<_> = self.pods.iter().filter(|(_, pod)| pod.finished).collect();
        let count = finished.len().saturating_sub(FINISHED_MAX);
        if count == 0 {
            return;
        }

        finished.sort_by_key(|&(key, pod)| (!pod.is_evicted, pod.created_second, &key.name));
        for (key, pod) in finished.into_iter().take(count) {
            self.surplus.insert(pod.uid.clone());
            mark(key.clone());
        }
    }

    fn cause(&self, pod: &PodState) -> Option<Cause> {
        if pod.finished && self.surplus.contains(&pod.uid) {
            return Some(Cause::TooManyFinished);
        }

        let Some(node) = pod.node.as_deref() else {
            return if pod.is_terminating {
                Some(Cause::NeverScheduled)
            } else {
                None
            };
        };

        match self.nodes.get(node) {
            Some(NodeState::OutOfService) if pod.is_terminating => Some(Cause::NodeOutOfService),
            None if self.nodes.is_unknown(node) => None,
            None if self.has_quarantine_passed(node) => Some(Cause::NodeDeleted),
            _ => None,
        }
    }
}

impl Controller for OrphanController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "orphans";
    /// The same as `gcCheckPeriod` in Kubernetes.
    const PERIOD: Duration = Duration::from_secs(20);

    fn watch(informers: &Informers) -> Events<Event> {
        pods::watch(informers)
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Node(change) => {
                for update in self.nodes.take(change, |node| Some(NodeState::of(node))) {
                    self.missing.remove(&update.key);
                    if self.nodes.get(&update.key) == Some(&NodeState::OutOfService) {
                        for (key, pod) in self.pods.iter() {
                            if pod.node.as_deref() == Some(&update.key) {
                                mark(key.clone());
                            }
                        }
                    }
                }
            }
            Event::Pod(change) => {
                for update in self.pods.take(change, PodState::of) {
                    if self.pods.get(&update.key).is_some_and(|pod| pod.is_terminating) {
                        mark(update.key);
                    }
                }
            }
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.pods.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        let pod = self.pods.get(key)?;
        Some(Plan {
            cause: self.cause(pod)?,
            key: key.clone(),
            pod: pod.clone(),
        })
    }

    /// Marks the pod as failed first, because no agent is left to report its termination.
    async fn apply(Plan { key, pod, cause }: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        // Read the node again, because the watch may lag behind.
        if let Some(node) = &pod.node
            && cause != Cause::TooManyFinished
        {
            let nodes: Api<Node> = Api::all(writer.client.clone());
            let expected = (cause == Cause::NodeOutOfService).then_some(NodeState::OutOfService);

            let stored = nodes.get_leniently(&node.name).await?;
            if stored.as_ref().map(NodeState::of) != expected {
                return Ok(());
            }
        }

        let pods: Api<Pod> = Api::namespaced(writer.client.clone(), &key.namespace);
        if !pod.finished {
            let mut status = json!({"phase": "Failed", "observedGeneration": pod.generation});
            if cause == Cause::NodeDeleted {
                let message = "PodGC: node no longer exists";
                status["conditions"] = json!([disruption_target("DeletionByPodGC", message, pod.generation)]);
            }
            let patch = json!({"metadata": {"uid": pod.uid}, "status": status});

            ignore_not_found(patch_status(&pods, &key.name, patch).await)?;
        }

        let params = DeleteParams::default().grace_period(0);
        delete(&pods, &key.name, &pod.uid, params).await?;
        tracing::info!(
            object.kind = "Pod",
            object.ns = key.namespace,
            object.name = key.name,
            node = pod.node_name(),
            reason = ?cause,
            "force-deleted a pod"
        );
        Ok(())
    }

    fn tick(&mut self, now: Instant, mark: Mark<'_, ObjectKey>) {
        if !self.is_synced() {
            return;
        }

        self.select_surplus(mark);

        let mut missing = BTreeMap::new();
        for (key, pod) in self.pods.iter() {
            // An attempt does nothing if the node differs from the view, and a list may hide that change.
            if self.cause(pod) == Some(Cause::NodeOutOfService) {
                mark(key.clone());
            }

            let Some(node) = pod.node.as_deref() else { continue };
            if self.nodes.get(node).is_some() || self.nodes.is_unknown(node) {
                continue;
            }

            let since = self.missing.get(node).copied().unwrap_or(now);
            missing.insert(node.clone(), since);
            if now.saturating_duration_since(since) >= QUARANTINE {
                mark(key.clone());
            }
        }

        self.missing = missing;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use svcnet_runtime::Change;

    use super::*;

    fn node(name: &str, uid: &str) -> Arc<Node> {
        let object = json!({"metadata": {"name": name, "uid": uid, "resourceVersion": "1"}});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn pod(name: &str, node: &str) -> Arc<Pod> {
        let object = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name, "resourceVersion": "1"},
            "spec": {"nodeName": node, "containers": []},
        });
        Arc::new(serde_json::from_value(object).unwrap())
    }

    async fn plans_after(controller: &mut OrphanController, seconds: u64) -> Vec<String> {
        let mut marked = Vec::new();
        for _ in 0..seconds / OrphanController::PERIOD.as_secs() {
            tokio::time::advance(OrphanController::PERIOD).await;
            marked.clear();
            controller.tick(Instant::now(), &mut |key| marked.push(key));
        }

        let plans = marked.iter().filter_map(|key| controller.plan(key));
        plans.map(|plan| plan.to_string()).collect()
    }

    /// Why the controller deletes a pod on `node_name`, if the node `n1` has this condition and taint.
    async fn cause(node_name: &str, ready: &str, taint: &str, is_terminating: bool) -> Option<Cause> {
        let node = json!({
            "metadata": {"name": "n1"},
            "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        let mut pod = Pod::clone(&pod("one", node_name));
        if is_terminating {
            pod.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        }

        let mut controller = OrphanController::default();
        let mut marked = Vec::new();
        let nodes = vec![Arc::new(serde_json::from_value(node).unwrap())];
        controller.observe(Event::Node(Change::Reset(nodes)), &mut |_| {});
        controller.observe(Event::Pod(Change::Reset(vec![Arc::new(pod)])), &mut |key| {
            marked.push(key)
        });

        let cause = marked
            .first()
            .and_then(|key| controller.plan(key))
            .map(|plan| plan.cause);
        let is_retried = !plans_after(&mut controller, 3600).await.is_empty();
        assert_eq!(is_retried, cause == Some(Cause::NodeOutOfService));
        cause
    }

    #[tokio::test(start_paused = true)]
    async fn a_terminating_pod_is_force_deleted_only_if_it_cannot_be_running() {
        assert_eq!(
            cause("n1", "Unknown", "node.kubernetes.io/unreachable", true).await,
            None
        );
        assert_eq!(cause("n1", "True", OUT_OF_SERVICE, true).await, None);
        assert_eq!(cause("n1", "Unknown", OUT_OF_SERVICE, false).await, None);
        assert_eq!(
            cause("n1", "Unknown", OUT_OF_SERVICE, true).await,
            Some(Cause::NodeOutOfService)
        );
        assert_eq!(
            cause("", "True", "other", true).await,
            Some(Cause::NeverScheduled)
        );
    }

    fn observe(controller: &mut OrphanController, event: Event) {
        controller.observe(event, &mut |_| {});
    }

    fn pod_with_status(name: &str, year: u16, status: serde_json::Value) -> Arc<Pod> {
        let created = format!("{year}-01-01T00:00:00Z");
        let object = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name, "creationTimestamp": created},
            "spec": {"nodeName": "n1"},
            "status": status,
        });
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_limit_evicted_pods_are_deleted_first_and_then_the_oldest_finished_ones() {
        let succeeded = json!({"phase": "Succeeded"});
        let mut pods: Vec<_> = (1..FINISHED_MAX)
            .map(|index| pod_with_status(&format!("job-{index}"), 2022, succeeded.clone()))
            .collect();
        pods.push(pod_with_status("running", 2020, json!({"phase": "Running"})));
        pods.push(pod_with_status("oldest", 2021, succeeded.clone()));

        let mut controller = OrphanController::default();
        observe(&mut controller, Event::Node(Change::Reset(vec![node("n1", "a")])));
        observe(&mut controller, Event::Pod(Change::Reset(pods)));
        assert!(plans_after(&mut controller, 20).await.is_empty());

        let target = json!({"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"});
        let evicted = pod_with_status(
            "evicted",
            2023,
            json!({"phase": "Failed", "conditions": [target]}),
        );
        for pod in [evicted, pod_with_status("newest", 2024, succeeded)] {
            observe(&mut controller, Event::Pod(Change::Apply(pod)));
        }
        assert_eq!(
            plans_after(&mut controller, 20).await,
            ["evicted", "oldest"].map(|name| format!("delete pod ns/{name}: over 12500 pods have finished"))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_undecodable_node_keeps_its_pods() {
        let placeholder = json!({"metadata": {"name": "n1", "resourceVersion": "undecodable"}});
        let nodes = vec![Arc::new(serde_json::from_value(placeholder).unwrap())];

        let mut controller = OrphanController::default();
        observe(&mut controller, Event::Node(Change::Reset(nodes)));
        observe(&mut controller, Event::Pod(Change::Reset(vec![pod("one", "n1")])));
        assert!(plans_after(&mut controller, 200).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn pods_of_a_deleted_node_are_deleted_after_the_quarantine() {
        let mut controller = OrphanController::default();
        observe(
            &mut controller,
            Event::Node(Change::Reset(vec![node("n1", "a"), node("n2", "b")])),
        );
        let pods = vec![pod("one", "n1"), pod("two", "n2"), pod("homeless", "")];
        observe(&mut controller, Event::Pod(Change::Reset(pods)));
        assert!(plans_after(&mut controller, 200).await.is_empty());

        observe(&mut controller, Event::Node(Change::Delete(node("n2", "b"))));
        assert!(plans_after(&mut controller, 40).await.is_empty());

        // It registers again in time, and is deleted once more.
        observe(&mut controller, Event::Node(Change::Apply(node("n2", "c"))));
        assert!(plans_after(&mut controller, 200).await.is_empty());

        observe(&mut controller, Event::Node(Change::Delete(node("n2", "c"))));
        assert!(plans_after(&mut controller, 40).await.is_empty());
        assert_eq!(
            plans_after(&mut controller, 20).await,
            ["delete pod ns/two: its node n2 no longer exists"]
        );
    }
}
