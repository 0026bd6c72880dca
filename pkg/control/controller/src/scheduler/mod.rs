//! Binds pods to nodes with a kubelet, and reports why a pod is unschedulable.
//!
//! While kube-scheduler renews its Lease, it handles all pods.

mod apply;
mod choice;
mod constraints;
mod node;
mod volumes;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node};
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, PodWithRequests};
use svcnet_model::wellknown::NAMESPACE_SYSTEM;
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, SharedKey, Update, WholeObject};
use tokio::time::Instant;

use self::choice::{Cluster, NodeInfo, UnschedulableReason, choose};
use self::constraints::{Constraints, Labels, PodInfo, PodInfoCache, is_schedulable};
use self::node::{Candidate, Usage};
use self::volumes::{CLAIMS, CLASSES, ClaimProblem, PodVolumes, Reservation, Storage, VOLUMES};
use crate::pods::{node_key, node_of};

/// How long a pod may wait for a node before that is reported.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a pod may wait for its volumes to be bound or provisioned before that is reported.
const BINDING_REPORT_DELAY: Duration = Duration::from_secs(30);
const KUBE_SCHEDULER: &str = "kube-scheduler";
/// kube-scheduler renews its Lease every two seconds, and loses it after 15.
const KUBE_SCHEDULER_LEASE_DURATION: Duration = Duration::from_secs(15);

pub(crate) enum Event {
    Node(Change<Node>),
    Pod(Change<PodWithRequests>),
    Lease(Change<Lease>),
    Claim(Change<WholeObject>),
    Volume(Change<WholeObject>),
    Class(Change<WholeObject>),
    Namespace(Change<Namespace>),
    /// This scheduler has bound a pod. The watch may not have reported that yet.
    Bound {
        pod: ObjectKey,
        uid: String,
        node: String,
    },
}

#[derive(Debug, Clone, PartialEq)]
struct PodState {
    pod_info: Arc<PodInfo>,
    placement: Placement,
}

#[derive(Debug, Clone, PartialEq)]
enum Placement {
    Bound(SharedKey),
    Pending {
        uid: String,
        constraints: Box<Constraints>,
    },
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
    Report {
        pod: ObjectKey,
        uid: String,
        reason: String,
    },
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserve { pod, node, .. } => write!(f, "reserve the volumes of pod {pod} on {node}"),
            Self::Bind { pod, node, .. } => write!(f, "bind pod {pod} to {node}"),
            Self::Report { pod, reason, .. } => write!(f, "mark pod {pod} unschedulable: {reason}"),
        }
    }
}

/// An unscheduled pod.
#[derive(Debug)]
struct PendingPod {
    since: Instant,
    reported: Option<UnschedulableReason>,
}

#[derive(Default)]
pub(crate) struct SchedulerController {
    nodes: Index<Candidate>,
    /// Pods that have a node, or wait for one.
    pods: Index<PodState>,
    pod_info_cache: PodInfoCache,
    pending: BTreeMap<ObjectKey, PendingPod>,
    /// The node of each pod, including pods that are being bound.
    assignments: BTreeMap<SharedKey, SharedKey>,
    /// Resource usage by node.
    usage: BTreeMap<ObjectKey, Usage>,
    storage: Storage,
    /// Whether the last plan released a pod's assumed node, which may make room for others.
    has_freed_capacity: bool,
    /// The labels of the namespaces.
    namespaces: Index<Labels>,
    /// The last renewal of kube-scheduler's Lease.
    kube_scheduler: Option<Instant>,
    leases_listed: bool,
}

impl PodState {
    fn of(watched: &PodWithRequests) -> Option<Self> {
        let pod = &watched.pod;
        if pod::has_finished(pod) {
            return None;
        }

        let pod_info = Arc::new(PodInfo::of(watched));
        let placement = match node_of(pod) {
            Some(node) => Placement::Bound(node),
            None if !is_schedulable(pod) => return None,
            None => Placement::Pending {
                uid: pod.metadata.uid.clone()?,
                constraints: Box::new(Constraints::of(watched, &pod_info)),
            },
        };
        Some(Self { pod_info, placement })
    }
}

impl SchedulerController {
    fn assume(&mut self, pod: &ObjectKey, node: SharedKey, pod_info: &PodInfo) {
        self.usage.entry(node.to_value()).or_default().add(pod_info);
        self.assignments.insert(SharedKey::of(pod), node);
    }

    /// Releases a pod's resources. Returns whether it had a node.
    fn unassign(&mut self, pod: &ObjectKey, pod_info: Option<&PodInfo>) -> bool {
        let Some(node) = self.assignments.remove(pod) else {
            return false;
        };

        if let Some(pod_info) = pod_info
            && let Some(usage) = self.usage.get_mut(&*node)
        {
            usage.remove(pod_info);
            if usage.pods == 0 {
                self.usage.remove(&*node);
            }
        }
        true
    }

    /// Gives up the node that was assumed for an unschedulable pod.
    fn release_assumed_node(&mut self, pod: &ObjectKey, pod_info: &PodInfo) {
        let had_node = self.unassign(pod, Some(pod_info));
        if had_node {
            self.has_freed_capacity = true;
        }
    }

    fn observe_pods(&mut self, change: Change<PodWithRequests>, mark: Mark<'_, ObjectKey>) {
        let mut has_freed_capacity = false;
        let updates = self.pods.take_with(change, |pod, known| {
            let mut state = PodState::of(pod)?;
            state.pod_info = match known {
                Some(known) if known.pod_info == state.pod_info => known.pod_info.clone(),
                _ => self.pod_info_cache.intern(state.pod_info),
            };
            Some(state)
        });

        for Update { key, old } in updates {
            self.storage.cancel(&key);
            has_freed_capacity |= self.unassign(&key, old.as_ref().map(|old| &*old.pod_info));
            match self.pods.get(&key).cloned() {
                Some(PodState {
                    pod_info,
                    placement: Placement::Bound(node),
                }) => self.assume(&key, node, &pod_info),
                Some(_) => {
                    self.pending.entry(key.clone()).or_insert_with(|| PendingPod {
                        since: Instant::now(),
                        reported: None,
                    });
                    mark(key);
                    continue;
                }
                None => {}
            }
            self.pending.remove(&key);
        }

        if has_freed_capacity {
            self.mark_pending(mark);
        }
    }

    /// Records a successful binding before the watch reports it. Otherwise another plan could choose a
    /// different node, and its binding would fail.
    fn observe_binding(&mut self, pod: &ObjectKey, bound_uid: &str, node: &str) {
        let Some(state) = self.pods.get(pod) else {
            return;
        };
        if !matches!(&state.placement, Placement::Pending { uid, .. } if uid == bound_uid) {
            return;
        }

        // A change of the pod during the request has released its assumed node.
        let pod_info = state.pod_info.clone();
        self.unassign(pod, Some(&pod_info));
        self.assume(pod, SharedKey::of(&node_key(node)), &pod_info);
        self.pending.remove(pod);
    }

    fn mark_pending(&self, mark: Mark<'_, ObjectKey>) {
        for pod in self.pending.keys() {
            mark(pod.clone());
        }
    }

    /// Marks the waiting pods that have a claim for which `is_affected` holds.
    fn mark_consumers(&self, is_affected: impl Fn(&ObjectKey) -> bool, mark: Mark<'_, ObjectKey>) {
        for key in self.pending.keys() {
            let Some(pod) = self.pods.get(key) else { continue };
            if pod
                .pod_info
                .claims
                .iter()
                .any(|claim| is_affected(&ObjectKey::new(&key.namespace, claim)))
            {
                mark(key.clone());
            }
        }
    }

    /// Assumes a node for a pod, and returns the next write for it.
    fn schedule(
        &mut self,
        pod: &ObjectKey,
        uid: &str,
        pod_info: &PodInfo,
        constraints: &Constraints,
    ) -> Result<Plan, UnschedulableReason> {
        let others = self
            .assignments
            .keys()
            .filter(|other| ***other != *pod && other.namespace == pod.namespace)
            .filter_map(|other| Some(&*self.pods.get(other)?.pod_info));
        let chosen = match self.storage.volumes_of(pod, pod_info, others) {
            Ok(volumes) => self.choose(pod, pod_info, constraints, &volumes),
            Err(problem) => Err(UnschedulableReason::Claim(self.nodes.len(), problem)),
        };

        // While its volumes are being bound, the pod keeps its assumed node: no other node fits afterwards.
        let (node, reservations) = match chosen {
            Err(reason @ UnschedulableReason::Claim(_, ClaimProblem::Binding(_))) => return Err(reason),
            Err(reason) => {
                self.storage.cancel(pod);
                self.release_assumed_node(pod, pod_info);
                return Err(reason);
            }
            Ok(chosen) => chosen,
        };

        if self
            .assignments
            .get(pod)
            .is_some_and(|previous| previous.name != node)
        {
            self.has_freed_capacity = true;
        }
        self.unassign(pod, Some(pod_info));
        self.assume(pod, SharedKey::of(&node_key(&node)), pod_info);
        self.storage.reserve(pod, &node, &reservations);

        let pod = pod.clone();
        if reservations.is_empty() {
            Ok(Plan::Bind {
                pod,
                uid: uid.to_string(),
                node,
            })
        } else {
            Ok(Plan::Reserve {
                pod,
                node,
                reservations,
            })
        }
    }

    /// The node for a pod, and the writes that tie its unbound claims to that node.
    fn choose(
        &self,
        pod: &ObjectKey,
        pod_info: &PodInfo,
        constraints: &Constraints,
        volumes: &PodVolumes<'_>,
    ) -> Result<(String, Vec<Reservation>), UnschedulableReason> {
        // The pod may have an assumed node from an earlier plan. Its own usage must not count against it.
        let unused = Usage::default();
        let own_node = self.assignments.get(pod).map(|node| &**node);
        let mut usage_without_pod = own_node
            .and_then(|node| self.usage.get(node))
            .cloned()
            .unwrap_or_default();
        usage_without_pod.remove(pod_info);

        let nodes = self.nodes.iter().map(|(key, node)| {
            let usage = if own_node == Some(key) {
                &usage_without_pod
            } else {
                self.usage.get(key).unwrap_or(&unused)
            };
            NodeInfo {
                name: &key.name,
                node,
                usage,
            }
        });
        let pods = self
            .pods
            .iter()
            .filter(|(key, other)| other.pod_info.may_affect(pod_info, constraints) && *key != pod)
            .filter_map(|(key, other)| Some((self.assignments.get(key)?.name.as_str(), &*other.pod_info)));
        let cluster = Cluster {
            nodes: nodes.collect(),
            pods: pods.collect(),
            namespaces: &self.namespaces,
        };
        let name = choose(pod_info, constraints, volumes, &cluster)?;

        let node = self.nodes.get(&node_key(name));
        let reservations = node.and_then(|node| volumes.reservations_on(name, &node.labels).ok());
        Ok((name.to_string(), reservations.unwrap_or_default()))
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

        Events::from_iter([
            changes(informers, Scope::default(), Event::Node),
            changes(informers, Scope::default(), Event::Pod),
            changes(informers, kube_scheduler, Event::Lease),
            changes(informers, scope_of(CLAIMS), Event::Claim),
            changes(informers, scope_of(VOLUMES), Event::Volume),
            changes(informers, scope_of(CLASSES), Event::Class),
            changes(informers, Scope::default(), Event::Namespace),
        ])
    }

    fn observe(&mut self, event: Event, mark: Mark<'_, ObjectKey>) {
        match event {
            Event::Node(change) => {
                let updates = self.nodes.take(change, Candidate::of);
                if !updates.is_empty() {
                    self.mark_pending(mark);
                }
            }
            Event::Claim(change) => {
                let changed = self.storage.observe_claims(change);
                self.mark_consumers(|claim| changed.contains(claim), mark);
            }
            Event::Volume(change) => {
                self.storage.observe_volumes(change);
                self.mark_consumers(|_| true, mark);
            }
            Event::Class(change) => {
                self.storage.observe_classes(change);
                self.mark_consumers(|_| true, mark);
            }
            Event::Namespace(change) => {
                let updates = self.namespaces.take(change, |namespace| {
                    Some(namespace.metadata.labels.clone().unwrap_or_default())
                });
                if !updates.is_empty() {
                    self.mark_pending(mark);
                }
            }
            Event::Pod(change) => self.observe_pods(change, mark),
            Event::Bound { pod, uid, node } => self.observe_binding(&pod, &uid, &node),
            Event::Lease(Change::Apply(lease)) => self.kube_scheduler = renewal_time(&lease),
            Event::Lease(Change::Reset(leases)) => {
                self.leases_listed = true;
                self.kube_scheduler = leases.iter().find_map(|lease| renewal_time(lease));
            }
            Event::Lease(Change::Delete(_)) => self.kube_scheduler = None,
        }
    }

    fn is_synced(&self) -> bool {
        self.pods.is_synced()
            && self.nodes.is_synced()
            && self.storage.is_synced()
            && self.namespaces.is_synced()
            && self.leases_listed
    }

    fn plan(&mut self, pod: &ObjectKey) -> Option<Plan> {
        if !self.pending.contains_key(pod) {
            return None;
        }

        let PodState { pod_info, placement } = self.pods.get(pod)?.clone();
        let Placement::Pending { uid, constraints } = placement else {
            return None;
        };

        if self
            .kube_scheduler
            .is_some_and(|renewed_at| renewed_at.elapsed() < KUBE_SCHEDULER_LEASE_DURATION)
        {
            return None;
        }

        let reason = match self.schedule(pod, &uid, &pod_info, &constraints) {
            Ok(plan) => return Some(plan),
            Err(reason) => reason,
        };

        let grace = match reason {
            UnschedulableReason::Claim(_, ClaimProblem::Binding(_)) => BINDING_REPORT_DELAY,
            _ => REPORT_DELAY,
        };

        let pending = self.pending.get_mut(pod)?;
        if pending.reported.as_ref() == Some(&reason) {
            return None;
        }

        pending.reported = None;
        if pending.since.elapsed() < grace {
            return None;
        }

        let text = reason.to_string();
        pending.reported = Some(reason);

        // A volume that is never provisioned must not keep resources reserved on a node.
        self.storage.cancel(pod);
        self.release_assumed_node(pod, &pod_info);
        Some(Plan::Report {
            pod: pod.clone(),
            uid,
            reason: text,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        apply::apply(plan, writer).await
    }

    fn mark_dependents(&mut self, mark: Mark<'_, ObjectKey>) {
        if !self.has_freed_capacity {
            return;
        }
        self.has_freed_capacity = false;

        for pod in self.pending.keys() {
            if !self.assignments.contains_key(pod) {
                mark(pod.clone());
            }
        }
    }

    /// Retries the pods that are not reported as unschedulable yet. The others wait for a change in the
    /// cluster.
    fn tick(&mut self, _: Instant, mark: Mark<'_, ObjectKey>) {
        for (pod, pending) in &self.pending {
            if pending.reported.is_none() {
                mark(pod.clone());
            }
        }
    }
}

fn scope_of(resource: ResourceName) -> Scope {
    Scope {
        resource: Some(resource),
        ..Scope::default()
    }
}

/// The current time, if the Lease has a holder.
fn renewal_time(lease: &Lease) -> Option<Instant> {
    let holder = lease.spec.as_ref()?.holder_identity.as_ref()?;
    if holder.is_empty() {
        None
    } else {
        Some(Instant::now())
    }
}

#[cfg(test)]
mod tests;
