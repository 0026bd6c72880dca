//! Binds pods to nodes with a kubelet, and reports why a pod is unschedulable.
//!
//! While kube-scheduler renews its Lease, it handles all pods. A scheduler with another name handles its own,
//! and the nodes that it has nominated keep room for them.

mod apply;
mod choice;
mod cluster;
mod constraints;
mod node;
mod pending;
mod reason;
mod topology;
mod view;
mod volumes;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node};
use svcnet_model::types::{ObjectKey, PodWithRequests};
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Informers, Scope, WholeObject};
use tokio::time::Instant;

pub(crate) use self::constraints::DEFAULT_SCHEDULER;
use self::constraints::PodInfo;
use self::node::Candidate;
use self::pending::PendingPod;
use self::reason::{ClaimProblem, UnschedulableReason};
use self::view::{Decision, Placement, PodState, View};
use self::volumes::{Consumer, ProvisioningFailure, Reservation, StorageKind};
use crate::pods::node_key;

const KUBE_SCHEDULER: &str = "kube-scheduler";
/// kube-scheduler renews its Lease every two seconds, and loses it after 15.
const KUBE_SCHEDULER_LEASE_DURATION: Duration = Duration::from_secs(15);

pub(crate) enum Event {
    Node(Change<Node>),
    Pod(Change<PodWithRequests>),
    Lease(Change<Lease>),
    Storage(StorageKind, Change<WholeObject>),
    Namespace(Change<Namespace>),
    /// This scheduler has bound a pod. The watch may not have reported that yet.
    Bound {
        pod: ObjectKey,
        uid: String,
        node: String,
    },
    /// The condition of an unschedulable pod was not stored.
    ReportFailed(ObjectKey),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Reserves volumes on a node for the unbound claims of a pod. The pod is bound after its claims are.
    Reserve {
        pod: ObjectKey,
        node: String,
        reservations: Vec<Reservation>,
    },
    Bind {
        pod: ObjectKey,
        uid: String,
        node: String,
    },
    /// Sets the condition `PodScheduled` to false.
    Report {
        pod: ObjectKey,
        uid: String,
        generation: Option<i64>,
        reason: &'static str,
        message: String,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserve { pod, node, .. } => write!(f, "reserve the volumes of pod {pod} on {node}"),
            Self::Bind { pod, node, .. } => write!(f, "bind pod {pod} to {node}"),
            Self::Report { pod, message, .. } => write!(f, "mark pod {pod} unschedulable: {message}"),
        }
    }
}

#[derive(Default)]
pub(crate) struct SchedulerController {
    view: View,
    pending: BTreeMap<ObjectKey, PendingPod>,
    /// The last renewal of kube-scheduler's Lease.
    kube_scheduler: Option<Instant>,
    leases_listed: bool,
}

impl SchedulerController {
    fn observe_pods(&mut self, change: Change<PodWithRequests>, mark: Mark<'_, ObjectKey>) {
        let mut arrivals = Vec::new();
        for key in self.view.observe_pods(change) {
            let state = self.view.pods.get(&key);
            if let Some(state) = state
                && matches!(state.placement, Placement::Bound(_))
            {
                arrivals.push(state.pod_info.clone());
            }

            let placement = state.map(|state| &state.placement);
            let Some(Placement::Pending { uid, generation, .. }) = placement else {
                self.pending.remove(&key);
                continue;
            };

            // A list may replace a pod with another one of the same name.
            if self.pending.get(&key).is_none_or(|pending| pending.uid != *uid) {
                self.pending
                    .insert(key.clone(), PendingPod::new(uid, Instant::now()));
            }
            if let Some(pending) = self.pending.get_mut(&key) {
                pending.observe_generation(*generation);
            }

            mark(key);
        }

        if self.view.take_freed_capacity() {
            self.mark_pending(mark);
        } else if !arrivals.is_empty() {
            for pod in self.pending.keys() {
                if self.view.may_fit_after(pod, &arrivals) {
                    mark(pod.clone());
                }
            }
        }
    }

    /// Records a successful binding before the watch reports it. Otherwise another plan could choose a
    /// different node, and its binding would fail.
    fn observe_binding(&mut self, pod: &ObjectKey, bound_uid: &str, node: &str) {
        let Some(state) = self.view.pods.get(pod) else {
            return;
        };
        if !matches!(&state.placement, Placement::Pending { uid, .. } if uid == bound_uid) {
            return;
        }

        // A change of the pod during the request has released its assumed node.
        let pod_info = state.pod_info.clone();
        self.view.assume(pod, &pod_info, node);
        self.pending.remove(pod);
    }

    fn observe_storage(&mut self, kind: StorageKind, change: Change<WholeObject>, mark: Mark<'_, ObjectKey>) {
        let changes = self.view.storage.observe(kind, change);
        for failure in &changes.failures {
            self.observe_provisioning_failure(failure);
        }

        for key in self.pending.keys() {
            if let Some(state) = self.view.pods.get(key)
                && changes.affect(&state.pod_info)
            {
                mark(key.clone());
            }
        }
    }

    fn observe_provisioning_failure(&mut self, ProvisioningFailure { claim, node }: &ProvisioningFailure) {
        // A user can write any name into the annotation, so only existing nodes are recorded.
        if self.view.nodes.get(&node_key(node)).is_none() {
            return;
        }

        for (key, pending) in &mut self.pending {
            if key.namespace == claim.namespace
                && let Some(state) = self.view.pods.get(key)
                && state.pod_info.claims.contains(&claim.name)
            {
                pending.record_provisioning_failure(&claim.name, node, Instant::now());
            }
        }
    }

    fn observe_lease(&mut self, change: Change<Lease>) {
        let is_held = match change {
            Change::Apply(lease) => has_holder(&lease),
            Change::Reset(leases) => {
                self.leases_listed = true;
                leases.iter().any(|lease| has_holder(lease))
            }
            Change::Delete(_) => false,
        };

        let now = Instant::now();
        if is_held && !self.is_kube_scheduler_active(now) {
            tracing::info!("leaving all pods to kube-scheduler while it renews its Lease");
        }

        self.kube_scheduler = if is_held { Some(now) } else { None };
    }

    fn is_kube_scheduler_active(&self, now: Instant) -> bool {
        self.kube_scheduler
            .is_some_and(|renewed_at| now < renewed_at + KUBE_SCHEDULER_LEASE_DURATION)
    }

    fn mark_pending(&self, mark: Mark<'_, ObjectKey>) {
        for pod in self.pending.keys() {
            mark(pod.clone());
        }
    }

    /// Updates the pod's assumed node and timers, and returns the write that the decision calls for.
    fn commit(
        &mut self,
        pod: &ObjectKey,
        pod_info: &PodInfo,
        decision: Decision,
        now: Instant,
    ) -> Option<Plan> {
        let pending = self.pending.get_mut(pod)?;
        let reason = match decision {
            Decision::Reserve(node, reservations) => {
                pending.reset();
                self.view.assume(pod, pod_info, &node);
                self.view.storage.reserve(pod, &node, &reservations);
                return Some(Plan::Reserve {
                    pod: pod.clone(),
                    node,
                    reservations,
                });
            }
            Decision::Bind(node) => {
                pending.reset();
                self.view.assume(pod, pod_info, &node);
                self.view.storage.cancel(pod);
                return Some(Plan::Bind {
                    pod: pod.clone(),
                    uid: pending.uid.clone(),
                    node,
                });
            }
            // The pod keeps its room meanwhile, because no other node may fit afterwards.
            Decision::Wait { node, claim } => {
                pending.start_binding(now);
                if pending.has_binding_timed_out(now) {
                    self.view.release(pod, pod_info);
                } else if let Some(node) = node {
                    self.view.assume(pod, pod_info, &node);
                }
                UnschedulableReason::Claim(self.view.nodes.len(), ClaimProblem::Binding(claim))
            }
            Decision::Reject(reason) => {
                self.view.release(pod, pod_info);
                reason
            }
        };

        if !pending.should_report(&reason, now) {
            return None;
        }

        Some(Plan::Report {
            pod: pod.clone(),
            uid: pending.uid.clone(),
            generation: pending.generation,
            reason: reason.condition_reason(),
            message: reason.to_string(),
        })
    }
}

impl Controller for SchedulerController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "scheduler";
    const PERIOD: Duration = Duration::from_secs(1);

    fn watch(informers: &Informers) -> Events<Event> {
        let kube_scheduler = Scope {
            namespace: Some(NAMESPACE_SYSTEM.to_string()),
            fields: Some(format!("metadata.name={KUBE_SCHEDULER}")),
            ..Scope::default()
        };

        let mut events = Events::from_iter([
            changes(informers, Scope::default(), Event::Node),
            changes(informers, Scope::default(), Event::Pod),
            changes(informers, kube_scheduler, Event::Lease),
            changes(informers, Scope::default(), Event::Namespace),
        ]);

        for kind in StorageKind::ALL {
            let scope = Scope {
                resource: Some(kind.resource()),
                ..Scope::default()
            };
            events.push(changes(informers, scope, move |change| {
                Event::Storage(kind, change)
            }));
        }
        events
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Node(change) => {
                let updates = self.view.nodes.take(change, Candidate::of);
                if !updates.is_empty() {
                    self.mark_pending(mark);
                }
            }
            Event::Namespace(change) => {
                let updates = self.view.namespaces.take(change, |namespace| {
                    Some(namespace.metadata.labels.clone().unwrap_or_default())
                });
                if !updates.is_empty() {
                    self.mark_pending(mark);
                }
            }
            Event::Pod(change) => self.observe_pods(change, mark),
            Event::Storage(kind, change) => self.observe_storage(kind, change, mark),
            Event::Bound { pod, uid, node } => self.observe_binding(&pod, &uid, &node),
            Event::ReportFailed(pod) => {
                if let Some(pending) = self.pending.get_mut(&pod) {
                    pending.record_report_failure();
                }
            }
            Event::Lease(change) => self.observe_lease(change),
        }
    }

    fn is_synced(&self) -> bool {
        self.view.pods.is_synced()
            && self.view.nodes.is_synced()
            && self.view.storage.is_synced()
            && self.view.namespaces.is_synced()
            && self.leases_listed
    }

    fn plan(&mut self, pod: &ObjectKey) -> Option<Plan> {
        let now = Instant::now();
        let is_left_to_kube_scheduler = self.is_kube_scheduler_active(now);
        let pending = self.pending.get_mut(pod)?;
        pending.record_attempt(now);
        let PodState { pod_info, placement } = self.view.pods.get(pod)?.clone();
        let Placement::Pending { uid, constraints, .. } = placement else {
            return None;
        };

        if is_left_to_kube_scheduler {
            // The tick then retries the pod, until it is bound or kube-scheduler has stopped.
            pending.reset();
            self.view.release(pod, &pod_info);
            return None;
        }

        let consumer = Consumer {
            key: pod,
            uid: &uid,
            pod_info: &pod_info,
            constraints: &constraints,
        };
        let decision = match pending.check_backoff(now) {
            Some(reason) => Decision::Reject(reason),
            None => self.view.decide(consumer, &pending.provisioning_failures),
        };
        self.commit(pod, &pod_info, decision, now)
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }

    fn mark_dependents(&mut self, mark: Mark<'_, ObjectKey>) {
        if !self.view.take_freed_capacity() {
            return;
        }

        for pod in self.pending.keys() {
            if !self.view.assignments.contains_key(pod) {
                mark(pod.clone());
            }
        }
    }

    /// Retries the pods that are not reported yet, or whose timer has expired. The others wait for a change
    /// in the cluster.
    fn tick(&mut self, now: Instant, mark: Mark<'_, ObjectKey>) {
        for (pod, pending) in &self.pending {
            if pending.is_due(self.view.assignments.contains_key(pod), now) {
                mark(pod.clone());
            }
        }
    }
}

fn has_holder(lease: &Lease) -> bool {
    let holder = lease
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.as_deref());
    holder.is_some_and(|holder| !holder.is_empty())
}

#[cfg(test)]
mod tests;
