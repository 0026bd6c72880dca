//! The scheduler's view of nodes and pods, including the choices that the watches have not reported yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, PodWithRequests};
use svcnet_runtime::{Change, Index, SharedKey, Update};

use super::choice::{Request, choose};
use super::cluster::{Cluster, NodeInfo};
use super::constraints::{Constraints, Labels, PodInfo, PodInfoCache, is_schedulable};
use super::node::{Candidate, Usage};
use super::reason::{ClaimProblem, UnschedulableReason};
use super::volumes::{Consumer, Reservation, Storage};
use crate::pods::{node_key, node_of};

#[derive(Default)]
pub(super) struct View {
    pub(super) nodes: Index<Candidate>,
    /// Pods that have a node, or wait for one.
    pub(super) pods: Index<PodState>,
    /// The node of each pod, including pods that are being bound.
    pub(super) assignments: BTreeMap<SharedKey, SharedKey>,
    /// Resource usage by node.
    pub(super) usage: BTreeMap<ObjectKey, Usage>,
    pub(super) storage: Storage,
    /// The labels of the namespaces.
    pub(super) namespaces: Index<Labels>,
    /// The pods that are [`Placement::Nominated`].
    nominees: BTreeSet<ObjectKey>,
    pod_info_cache: PodInfoCache,
    has_freed_capacity: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct PodState {
    pub(super) pod_info: Arc<PodInfo>,
    pub(super) placement: Placement,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Placement {
    Bound(SharedKey),
    Pending {
        uid: String,
        generation: Option<i64>,
        constraints: Box<Constraints>,
    },
    /// Another scheduler is about to bind the pod, usually once the pods that it has preempted are gone.
    Nominated {
        node: SharedKey,
        priority: i64,
    },
}

/// The next step for a pending pod.
#[derive(Debug)]
pub(super) enum Decision {
    /// Ties the pod's unbound claims to a node.
    Reserve(String, Vec<Reservation>),
    /// Waits until a claim is bound. Without a node, the pod keeps the one that it has.
    Wait {
        node: Option<String>,
        claim: String,
    },
    Bind(String),
    Reject(UnschedulableReason),
}

impl PodState {
    pub(super) fn of(watched: &PodWithRequests) -> Option<Self> {
        let pod = &watched.pod;
        if pod::has_finished(pod) {
            return None;
        }

        let pod_info = Arc::new(PodInfo::of(watched));
        let placement = match node_of(pod) {
            Some(node) => Placement::Bound(node),
            None if is_schedulable(pod) => Placement::Pending {
                uid: pod.metadata.uid.clone()?,
                generation: pod.metadata.generation,
                constraints: Box::new(Constraints::of(watched, &pod_info)),
            },
            None if pod.metadata.deletion_timestamp.is_some() => return None,
            None => {
                let nominated_node = watched.scheduling.nominated_node.as_deref()?;
                Placement::Nominated {
                    node: SharedKey::of(&node_key(nominated_node)),
                    priority: watched.scheduling.priority,
                }
            }
        };
        Some(Self { pod_info, placement })
    }
}

impl View {
    /// Returns the pods that changed. They lose their assumed nodes.
    pub(super) fn observe_pods(&mut self, change: Change<PodWithRequests>) -> Vec<ObjectKey> {
        let updates = self.pods.take_with(change, |pod, known| {
            let mut state = PodState::of(pod)?;
            state.pod_info = match known {
                Some(known) if known.pod_info == state.pod_info => known.pod_info.clone(),
                _ => self.pod_info_cache.intern(state.pod_info),
            };
            Some(state)
        });

        let mut changed = Vec::new();
        for Update { key, old } in updates {
            if let Some(old) = old {
                self.release(&key, &old.pod_info);
            }
            if self.nominees.remove(&key) {
                self.has_freed_capacity = true;
            }

            if let Some(PodState { pod_info, placement }) = self.pods.get(&key).cloned() {
                match placement {
                    Placement::Bound(node) => self.assign(&key, node, &pod_info),
                    Placement::Nominated { .. } => {
                        self.nominees.insert(key.clone());
                    }
                    Placement::Pending { .. } => {}
                }
            }
            changed.push(key);
        }
        changed
    }

    /// Counts a pending pod on a node, instead of any node that was assumed before.
    pub(super) fn assume(&mut self, pod: &ObjectKey, pod_info: &PodInfo, node: &str) {
        if self
            .assignments
            .get(pod)
            .is_some_and(|assumed| assumed.name == node)
        {
            return;
        }

        self.release(pod, pod_info);
        self.assign(pod, SharedKey::of(&node_key(node)), pod_info);
    }

    fn assign(&mut self, pod: &ObjectKey, node: SharedKey, pod_info: &PodInfo) {
        self.usage.entry(node.to_value()).or_default().add(pod_info);
        self.assignments.insert(SharedKey::of(pod), node);
    }

    /// Releases the resources and the reserved volumes of a pod.
    pub(super) fn release(&mut self, pod: &ObjectKey, pod_info: &PodInfo) {
        self.storage.cancel(pod);
        let Some(node) = self.assignments.remove(pod) else {
            return;
        };

        self.has_freed_capacity = true;
        if let Some(usage) = self.usage.get_mut(&*node) {
            usage.remove(pod_info);
            if usage.pods == 0 {
                self.usage.remove(&*node);
            }
        }
    }

    /// Whether a pod has left a node since the last call, which may make room for others.
    pub(super) fn take_freed_capacity(&mut self) -> bool {
        std::mem::take(&mut self.has_freed_capacity)
    }

    /// Whether a pending pod may fit now that these pods have arrived on nodes.
    pub(super) fn may_fit_after(&self, pod: &ObjectKey, arrivals: &[Arc<PodInfo>]) -> bool {
        let Some(PodState {
            pod_info,
            placement: Placement::Pending { constraints, .. },
        }) = self.pods.get(pod)
        else {
            return false;
        };

        arrivals
            .iter()
            .any(|arrival| arrival.may_unblock(pod_info, constraints, &self.namespaces))
    }

    /// `provisioning_failures` are those of the pod's claims, by node.
    pub(super) fn decide(
        &self,
        consumer: Consumer<'_>,
        provisioning_failures: &BTreeMap<String, u32>,
    ) -> Decision {
        let assumed_node = self.assignments.get(consumer.key).map(|node| &**node);
        let volumes = match self
            .storage
            .volumes_of(consumer, &|claim| self.is_used_by_others(claim, assumed_node))
        {
            Ok(volumes) => volumes,
            Err(ClaimProblem::Binding(claim)) => return Decision::Wait { node: None, claim },
            Err(problem) => return Decision::Reject(UnschedulableReason::Claim(self.nodes.len(), problem)),
        };

        // The pod's own usage on its assumed node must not count against it.
        let unused = Usage::default();
        let mut usage_without_pod = assumed_node
            .and_then(|node| self.usage.get(node))
            .cloned()
            .unwrap_or_default();
        usage_without_pod.remove(consumer.pod_info);

        let nodes = self.nodes.iter().map(|(key, node)| {
            let usage = if assumed_node == Some(key) {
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
        let cluster = Cluster {
            nodes: nodes.collect(),
            pods: self.pods_that_affect(consumer),
            nominees: self.nominees_from(consumer.constraints.priority),
            namespaces: &self.namespaces,
        };
        let request = Request {
            pod: consumer.pod_info,
            constraints: consumer.constraints,
            volumes: &volumes,
            assumed_node: assumed_node.map(|node| node.name.as_str()),
            provisioning_failures,
        };

        let name = match choose(&request, &cluster) {
            Ok(name) => name.to_string(),
            Err(reason) => return Decision::Reject(reason),
        };
        let reservations = self
            .nodes
            .get(&node_key(&name))
            .and_then(|node| volumes.reservations_on(&name, &node.labels).ok())
            .unwrap_or_default();

        if !reservations.is_empty() {
            return Decision::Reserve(name, reservations);
        }
        match volumes.awaited_claim() {
            Some(claim) => Decision::Wait {
                node: Some(name),
                claim: claim.to_string(),
            },
            None => Decision::Bind(name),
        }
    }

    /// Whether a bound or assumed pod uses a claim, apart from the pending pod that has `assumed_node`.
    fn is_used_by_others(&self, claim: &ObjectKey, assumed_node: Option<&ObjectKey>) -> bool {
        let users: usize = self
            .usage
            .values()
            .filter_map(|usage| usage.claims.get(claim))
            .sum();
        users > usize::from(assumed_node.is_some())
    }

    fn pods_that_affect(&self, consumer: Consumer<'_>) -> Vec<(&str, &PodInfo)> {
        self.pods
            .iter()
            .filter(|(key, other)| {
                other.pod_info.may_affect(consumer.pod_info, consumer.constraints) && *key != consumer.key
            })
            .filter_map(|(key, other)| Some((self.assignments.get(key)?.name.as_str(), &*other.pod_info)))
            .collect()
    }

    /// The nominated pods with at least this priority. As in Kubernetes, a pod may take the room of the
    /// others.
    fn nominees_from(&self, priority_min: i64) -> Vec<(&str, &PodInfo)> {
        let mut nominees = Vec::new();
        for key in &self.nominees {
            if let Some(state) = self.pods.get(key)
                && let Placement::Nominated { node, priority } = &state.placement
                && *priority >= priority_min
            {
                nominees.push((node.name.as_str(), &*state.pod_info));
            }
        }
        nominees
    }
}
