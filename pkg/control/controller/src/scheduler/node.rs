//! Candidate nodes, and their resource usage.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Taint};
use svcnet_model::read::node;
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::types::{InlineDisk, ObjectKey, ResourceAmounts};

use super::constraints::{HostPort, PodInfo};

const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Every node has these resources, so they are unlimited if a node does not report them. Lab nodes report no
/// ephemeral storage.
const STANDARD_RESOURCES: [&str; 4] = ["cpu", "ephemeral-storage", "memory", "pods"];

/// A node with a kubelet.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Candidate {
    pub(super) labels: BTreeMap<String, String>,
    /// The taints that prevent scheduling.
    pub(super) taints: Vec<Taint>,
    /// The `PreferNoSchedule` taints.
    pub(super) soft_taints: Vec<Taint>,
    pub(super) is_unschedulable: bool,
    pub(super) declared_features: Vec<String>,
    allocatable: ResourceAmounts,
}

/// The resource usage of the pods on a node.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Usage {
    pub(super) pods: usize,
    pub(super) requests: ResourceAmounts,
    pub(super) host_ports: Vec<HostPort>,
    /// The number of pods that use each claim.
    pub(super) claims: BTreeMap<ObjectKey, usize>,
    pub(super) disks: Vec<InlineDisk>,
}

impl Candidate {
    pub(super) fn of(node: &Node) -> Option<Self> {
        if !node::has_kubelet(node) {
            return None;
        }

        let (soft_taints, mut taints): (Vec<Taint>, Vec<Taint>) = node::taints(node)
            .iter()
            .cloned()
            .partition(|taint| TaintEffect::of(taint) == Some(TaintEffect::PreferNoSchedule));

        // An assumed taint covers the time until a controller has set the real one.
        if !node::is_ready(node) && taints.is_empty() {
            taints.push(Taint {
                key: NOT_READY.to_string(),
                effect: TaintEffect::NoSchedule.as_str().to_string(),
                ..Taint::default()
            });
        }

        let quantities = node::allocatable(node).into_iter().flatten();
        Some(Self {
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints,
            soft_taints,
            is_unschedulable: node::is_cordoned(node),
            declared_features: node::declared_features(node).to_vec(),
            allocatable: ResourceAmounts::of(
                quantities.map(|(name, quantity)| (name.as_str(), &*quantity.0)),
            ),
        })
    }

    /// Whether pods may request this amount of a resource in total.
    pub(super) fn can_allocate(&self, resource: &str, amount: u128) -> bool {
        match self.allocatable.get(resource) {
            Some(allocatable) => amount <= allocatable,
            None => STANDARD_RESOURCES.contains(&resource),
        }
    }
}

impl Usage {
    pub(super) fn add(&mut self, pod: &PodInfo) {
        self.pods += 1;
        self.requests.add(&pod.requests);
        self.host_ports.extend(pod.host_ports.iter().cloned());
        self.disks.extend(pod.disks.iter().cloned());
        for claim in pod.claim_keys() {
            *self.claims.entry(claim).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, pod: &PodInfo) {
        self.pods = self.pods.saturating_sub(1);
        self.requests.subtract(&pod.requests);
        remove_each(&mut self.host_ports, &pod.host_ports);
        remove_each(&mut self.disks, &pod.disks);
        for claim in pod.claim_keys() {
            match self.claims.get_mut(&claim) {
                Some(users) if *users > 1 => *users -= 1,
                _ => {
                    self.claims.remove(&claim);
                }
            }
        }
    }
}

/// Removes one occurrence of each of the `released` items.
fn remove_each<T: PartialEq>(used: &mut Vec<T>, released: &[T]) {
    for item in released {
        if let Some(at) = used.iter().position(|other| other == item) {
            used.swap_remove(at);
        }
    }
}
