//! Marks a node as unknown when its heartbeats stop, and its pods as not ready, so that Services stop using
//! them.
//!
//! Who reverts that depends on the node's [`Reporter`]. As in Kubernetes, only a kubelet makes its Node and
//! its pods ready again: it renews its Lease before it knows whether they have survived, and compares their
//! conditions with its own every 10 s. An agent does not rewrite them, so this controller restores the
//! conditions that it has changed when the agent renews its Lease.

mod apply;
mod liveness;
mod reception;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::wellknown::NAMESPACE_NODE_LEASE;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Informers, Scope, SharedKey, Update};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::multimap::remove_member;
use crate::packed_version::PackedVersion;
use crate::pods::{Key, Reporter, node_key};
use crate::versioned_index::{Version, VersionedIndex};

use liveness::{LeaseStatus, Liveness, Renewal};
use reception::PartitionDetector;
use view::{ExpiringConditions, NodeState, PodState, Readiness};

/// How long the agent of a deleted Node may take to register it again before its pods are marked as not
/// ready. A running agent does so immediately, and its pods keep serving.
const REREGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) enum Event {
    Node(Change<Node>),
    Lease(Change<Lease>),
    Pod(Change<Pod>),
}

#[derive(Debug, Clone, Copy)]
struct DeletedNode {
    since: Instant,
    reporter: Reporter,
}

/// One change of a Ready condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Plan {
    NodeUnknown {
        node: String,
        version: Version,
        /// The last known renewal. The Lease is read again first, because the watch may lag behind.
        renewal: Option<Renewal>,
        lease_status: LeaseStatus,
        conditions: ExpiringConditions,
    },
    NodeReady {
        node: String,
        version: Version,
    },
    PodNotReady {
        pod: ObjectKey,
        version: Version,
        /// See [`PodState::is_restorable`].
        is_restorable: bool,
    },
    PodReady {
        pod: ObjectKey,
        version: Version,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeUnknown {
                node, lease_status, ..
            } => write!(f, "mark node {node} unknown ({lease_status:?})"),
            Self::NodeReady { node, .. } => write!(f, "mark node {node} ready"),
            Self::PodNotReady { pod, .. } => write!(f, "mark pod {pod} not ready"),
            Self::PodReady { pod, .. } => write!(f, "mark pod {pod} ready again"),
        }
    }
}

#[derive(Default)]
pub(crate) struct NodeLifecycleController {
    /// The node on which this process runs.
    own_node: String,
    /// The renewals of the controllers' Lease.
    own_renewals: Option<watch::Receiver<Option<Instant>>>,
    liveness: Liveness,
    nodes: VersionedIndex<NodeState>,
    /// The deleted nodes that still have pods.
    deleted: BTreeMap<ObjectKey, DeletedNode>,
    leases_listed: bool,
    pods: VersionedIndex<PodState, PackedVersion>,
    pods_on: BTreeMap<ObjectKey, BTreeSet<SharedKey>>,
}

impl NodeLifecycleController {
    pub(crate) fn new(own_node: &str, own_renewals: Option<watch::Receiver<Option<Instant>>>) -> Self {
        Self {
            own_node: own_node.to_string(),
            own_renewals,
            liveness: Liveness::new(PartitionDetector::of_this_host()),
            ..Self::default()
        }
    }

    /// Checks whether renewals of the nodes can be observed at present.
    fn check_liveness(&mut self) {
        self.liveness.last_store_write = self.own_renewals.as_ref().and_then(|renewals| *renewals.borrow());
        self.liveness.check(Instant::now(), |name| {
            let node = self.nodes.get(&node_key(name));
            name != self.own_node && node.is_some_and(|(_, node)| node.ready != Readiness::Revoked)
        });
    }

    fn lease_status(&self, key: &ObjectKey, now: Instant) -> Option<(LeaseStatus, &NodeState)> {
        let (_, node) = self.nodes.get(key)?;
        let lease_status = self
            .liveness
            .lease_status(&key.name, node.ready == Readiness::Revoked, now);
        Some((lease_status, node))
    }

    /// Whether a node was deleted and its agent did not register it again.
    fn is_deleted(&self, node: &ObjectKey, now: Instant) -> bool {
        let deleted = self.deleted.get(node);
        deleted.is_some_and(|node| now.saturating_duration_since(node.since) >= REREGISTRATION_TIMEOUT)
    }

    fn observe_nodes(&mut self, change: Change<Node>, mark: Mark<'_, Key>) {
        let now = Instant::now();
        for Update { key, old } in self.nodes.take(change, |node| Some(NodeState::of(node))) {
            let Some((_, node)) = self.nodes.get(&key) else {
                self.liveness.remove_node(&key.name);
                let reporter = old.map_or(Reporter::Nobody, |old| old.reporter);
                self.deleted.insert(key, DeletedNode { since: now, reporter });
                continue;
            };

            self.deleted.remove(&key);
            self.liveness.observe_node(&key.name, node.reporter, now);
            if old.as_ref().is_some_and(|old| node.has_heartbeat_since(old)) {
                self.liveness.observe_status(&key.name, now);
            }

            if old.map(|old| old.ready) != Some(node.ready) {
                for pod in self.pods_on.get(&key).into_iter().flatten() {
                    mark(Key::Pod(pod.to_value()));
                }
                mark(Key::Node(key));
            }
        }
    }

    fn observe_pods(&mut self, change: Change<Pod>, mark: Mark<'_, Key>) {
        for Update { key, old } in self.pods.take(change, PodState::of) {
            if let Some(old) = old {
                remove_member(&mut self.pods_on, &old.node, &SharedKey::of(&key));
            }

            if let Some((_, pod)) = self.pods.get(&key) {
                let pods = self.pods_on.entry(pod.node.to_value()).or_default();
                pods.insert(SharedKey::of(&key));
                mark(Key::Pod(key));
            }
        }
    }

    fn observe_lease(&mut self, lease: &Lease, is_new: bool) {
        let name = lease.metadata.name.as_deref().unwrap_or_default();
        self.liveness
            .observe_lease(name, Renewal::of(lease), is_new, Instant::now());
    }

    fn plan_node(&self, node: &ObjectKey) -> Option<Plan> {
        let (lease_status, state) = self.lease_status(node, Instant::now())?;
        let (version, _) = self.nodes.get(node)?;
        let node = node.name.clone();
        let version = version.clone();

        match (lease_status, state.ready) {
            (
                LeaseStatus::LeaseExpired | LeaseStatus::NeverRenewed,
                Readiness::Ready | Readiness::NotReady,
            ) => Some(Plan::NodeUnknown {
                renewal: self.liveness.renewal(&node),
                node,
                version,
                lease_status,
                conditions: state.expiring.clone(),
            }),
            (LeaseStatus::Alive, Readiness::Revoked) if state.reporter == Reporter::Agent => {
                Some(Plan::NodeReady { node, version })
            }
            _ => None,
        }
    }

    fn plan_pod(&self, key: &ObjectKey) -> Option<Plan> {
        let now = Instant::now();
        let (version, state) = self.pods.get(key)?;

        let (reporter, is_down, is_up) = match self.lease_status(&state.node, now) {
            // A node that is marked as down but alive again is neither: it is about to report on its pods.
            Some((lease_status, node)) => {
                let is_alive = lease_status == LeaseStatus::Alive;
                let is_marked = node.ready == Readiness::Revoked;
                (node.reporter, is_marked && !is_alive, is_alive && !is_marked)
            }
            None => {
                let node = self.deleted.get(&*state.node)?;
                (node.reporter, self.is_deleted(&state.node, now), false)
            }
        };

        let is_restorable = state.is_restorable(reporter);
        match state.ready {
            Readiness::Ready if is_down => Some(Plan::PodNotReady {
                pod: key.clone(),
                version: version.unpack(),
                is_restorable,
            }),
            Readiness::Revoked if is_up && is_restorable => Some(Plan::PodReady {
                pod: key.clone(),
                version: version.unpack(),
            }),
            _ => None,
        }
    }
}

impl Controller for NodeLifecycleController {
    type Key = Key;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "node-life";
    const PERIOD: Duration = Duration::from_millis(500);

    fn watch(informers: &Informers) -> Events<Event> {
        let leases = Scope {
            namespace: Some(NAMESPACE_NODE_LEASE.to_string()),
            ..Scope::default()
        };
        Events::from_iter([
            changes(informers, Scope::default(), Event::Node),
            changes(informers, leases, Event::Lease),
            changes(informers, Scope::default(), Event::Pod),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, Key>) {
        match event {
            Event::Node(change) => self.observe_nodes(change, mark),
            Event::Pod(change) => self.observe_pods(change, mark),
            Event::Lease(Change::Apply(lease)) => self.observe_lease(&lease, true),
            // The node will be considered down, unless it creates another Lease.
            Event::Lease(Change::Delete(_)) => {}
            Event::Lease(Change::Reset(leases)) => {
                self.leases_listed = true;
                for lease in &leases {
                    self.observe_lease(lease, false);
                }
            }
        }
    }

    fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.leases_listed && self.pods.is_synced()
    }

    fn plan(&mut self, key: &Key) -> Option<Plan> {
        match key {
            Key::Node(node) => {
                self.check_liveness();
                self.plan_node(node)
            }
            Key::Pod(pod) => self.plan_pod(pod),
        }
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }

    fn server_failed(&mut self, now: Instant) {
        self.liveness.server_failed(now);
    }

    fn tick(&mut self, now: Instant, mark: Mark<'_, Key>) {
        self.check_liveness();
        for (key, node) in self.nodes.iter() {
            if self.plan_node(key).is_some() {
                mark(Key::Node(key.clone()));
            }

            // A kubelet can report pods as ready, and fail again before it has updated its Node.
            if node.ready == Readiness::Revoked {
                let pods = self.pods_on.get(key).into_iter().flatten();
                for pod in pods.filter(|pod| self.plan_pod(pod).is_some()) {
                    mark(Key::Pod(pod.to_value()));
                }
            }
        }

        self.deleted.retain(|node, _| self.pods_on.contains_key(node));
        for node in self.deleted.keys().filter(|node| self.is_deleted(node, now)) {
            for pod in self.pods_on.get(node).into_iter().flatten() {
                mark(Key::Pod(pod.to_value()));
            }
        }

        // Requeue the pods whose node was still undecided when they were last planned.
        for (key, pod) in self.pods.iter() {
            if pod.ready == Readiness::Revoked {
                mark(Key::Pod(key.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests;
