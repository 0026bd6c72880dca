//! The requirements of a pod, and its properties that affect the scheduling of other pods.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{Taint, Toleration};
use svcnet_model::read::pod::{ephemeral_claims, long_running_containers};
use svcnet_model::read::scheduling::{self, Affinity, AffinityTerm};
use svcnet_model::selector::{LabelSelector, NodeSelector, tolerates};
use svcnet_model::types::pod::PodSpec;
use svcnet_model::types::{InlineDisk, ObjectKey, Pod, PodWithRequests, ResourceAmounts};
use svcnet_runtime::{Index, SharedLabels};

pub(crate) const DEFAULT_SCHEDULER: &str = "default-scheduler";

pub(super) type Labels = BTreeMap<String, String>;

/// The scheduling-relevant properties of a pod that is bound or pending.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct PodInfo {
    pub(super) namespace: String,
    pub(super) labels: SharedLabels,
    /// The uid of the pod's controller.
    pub(super) owner: Option<String>,
    pub(super) requests: ResourceAmounts,
    /// Names of the PersistentVolumeClaims, including those of generic ephemeral volumes.
    pub(super) claims: BTreeSet<String>,
    pub(super) disks: Vec<InlineDisk>,
    pub(super) host_ports: Vec<HostPort>,
    /// The pod's required anti-affinity terms.
    pub(super) anti_affinity: Vec<PodTerm>,
    pub(super) is_terminating: bool,
}

/// The [`PodInfo`] of the most recently observed pods. The pods of a workload have equal values and are
/// created and listed together, so they can share one copy.
#[derive(Debug, Default)]
pub(super) struct PodInfoCache(RefCell<VecDeque<Weak<PodInfo>>>);

impl PodInfoCache {
    const LENGTH: usize = 32;

    pub(super) fn intern(&self, pod_info: Arc<PodInfo>) -> Arc<PodInfo> {
        let mut recent = self.0.borrow_mut();
        if let Some(equal) = recent
            .iter()
            .filter_map(Weak::upgrade)
            .find(|other| *other == pod_info)
        {
            return equal;
        }

        recent.truncate(Self::LENGTH - 1);
        recent.push_front(Arc::downgrade(&pod_info));
        pod_info
    }
}

/// The requirements of an unscheduled pod.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Constraints {
    pub(super) selector: NodeSelector,
    pub(super) tolerations: Vec<Toleration>,
    pub(super) affinity_terms: Vec<PodTerm>,
    pub(super) spread_constraints: Vec<SpreadConstraint>,
    /// The features that the node must declare.
    pub(super) features: Vec<&'static str>,
    /// The claims that the pod must own.
    pub(super) ephemeral_claims: Vec<String>,
    pub(super) priority: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostPort {
    protocol: String,
    /// Empty for all addresses.
    address: String,
    port: i32,
}

/// A pod affinity or anti-affinity term: the pods that it selects, and its topology key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PodTerm {
    pub(super) topology_key: String,
    namespaces: Vec<String>,
    /// Selects more namespaces, by their labels.
    namespace_selector: Option<LabelSelector>,
    /// `None` selects nothing.
    selector: Option<LabelSelector>,
}

/// A topology spread constraint that must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpreadConstraint {
    pub(super) topology_key: String,
    pub(super) skew_max: usize,
    pub(super) domains_min: usize,
    pub(super) honors_node_affinity: bool,
    pub(super) honors_node_taints: bool,
    selector: Option<LabelSelector>,
}

impl HostPort {
    /// Whether two pods with these ports cannot share a node.
    pub(super) fn conflicts(&self, other: &Self) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.covers(&other.address) || other.covers(&self.address))
    }

    fn covers(&self, address: &str) -> bool {
        match self.address.as_str() {
            "" | "0.0.0.0" => true,
            // kube-scheduler treats this as one address, but the node forwards all IPv6 addresses.
            "::" => address.contains(':'),
            own => own == address,
        }
    }
}

impl PodTerm {
    /// `namespace` and `labels` are those of the pod that has the term.
    fn of(term: AffinityTerm<'_>, namespace: &str, labels: &Labels) -> Self {
        let mut namespaces: Vec<String> = term.namespaces().map(str::to_string).collect();
        if namespaces.is_empty() && !term.has_namespace_selector() {
            namespaces.push(namespace.to_string());
        }

        Self {
            topology_key: term.topology_key().to_string(),
            namespaces,
            namespace_selector: term.namespace_selector(),
            selector: term.selector(labels),
        }
    }

    /// `namespaces` has the labels of each namespace.
    pub(super) fn matches(&self, pod: &PodInfo, namespaces: &Index<Labels>) -> bool {
        self.selects_namespace(&pod.namespace, namespaces) && selects(self.selector.as_ref(), &pod.labels)
    }

    fn selects_namespace(&self, name: &str, namespaces: &Index<Labels>) -> bool {
        if self.namespaces.iter().any(|listed| listed == name) {
            return true;
        }

        self.namespace_selector
            .as_ref()
            .is_some_and(|selector| selector.matches_labels(namespaces.get(&ObjectKey::new("", name))))
    }
}

impl SpreadConstraint {
    /// Whether the constraint of a pod in `namespace` counts another pod. A terminating pod is about to leave
    /// its domain. As in kube-scheduler, an empty selector counts no pod.
    pub(super) fn counts(&self, namespace: &str, pod: &PodInfo) -> bool {
        pod.namespace == namespace
            && !pod.is_terminating
            && !self.selector.as_ref().is_some_and(LabelSelector::is_everything)
            && selects(self.selector.as_ref(), &pod.labels)
    }
}

fn selects(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    selector.is_some_and(|selector| selector.matches_labels(Some(labels)))
}

impl PodInfo {
    pub(super) fn of(watched: &PodWithRequests) -> Self {
        let pod = &watched.pod;
        let spec = pod.spec.clone().unwrap_or_default();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let labels = SharedLabels::new(pod.metadata.labels.as_ref());
        let owner = pod
            .metadata
            .owner_references
            .iter()
            .flatten()
            .find(|owner| owner.controller == Some(true));
        let anti_affinity = terms(&spec, Affinity::PodAnti, &namespace, &labels);

        let mut claims: BTreeSet<String> = spec.claims().map(str::to_string).collect();
        claims.extend(ephemeral_claims(pod));

        Self {
            owner: owner.map(|owner| owner.uid.clone()).filter(|uid| !uid.is_empty()),
            requests: watched.requests.clone(),
            claims,
            disks: watched.scheduling.disks.clone(),
            host_ports: host_ports(&spec),
            anti_affinity,
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            namespace,
            labels,
        }
    }

    pub(super) fn claim_keys(&self) -> impl Iterator<Item = ObjectKey> {
        self.claims
            .iter()
            .map(|name| ObjectKey::new(&self.namespace, name))
    }

    /// Whether both pods have the same controller.
    pub(super) fn is_sibling_of(&self, other: &Self) -> bool {
        self.owner.is_some() && self.owner == other.owner
    }

    /// Whether this pod can matter for the placement of another one, apart from the resources that it uses.
    pub(super) fn may_affect(&self, other: &Self, constraints: &Constraints) -> bool {
        self.is_sibling_of(other)
            || !self.anti_affinity.is_empty()
            || !other.anti_affinity.is_empty()
            || !constraints.affinity_terms.is_empty()
            || !constraints.spread_constraints.is_empty()
    }

    /// Whether this pod's arrival on a node can make a node feasible for a pending pod. It may satisfy an
    /// affinity, raise the minimum of a spread constraint, or bring a volume that then needs no further slot.
    pub(super) fn may_unblock(
        &self,
        pending: &Self,
        constraints: &Constraints,
        namespaces: &Index<Labels>,
    ) -> bool {
        constraints.has_affinity_to(self, namespaces)
            || constraints
                .spread_constraints
                .iter()
                .any(|rule| rule.counts(&pending.namespace, self))
            || (self.namespace == pending.namespace && !self.claims.is_disjoint(&pending.claims))
    }
}

/// Whether this scheduler is responsible for the pod, and may bind it now.
pub(super) fn is_schedulable(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let scheduler = spec.scheduler_name.as_deref().unwrap_or_default();
    let is_gated = spec
        .scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty());
    ["", DEFAULT_SCHEDULER].contains(&scheduler) && !is_gated && pod.metadata.deletion_timestamp.is_none()
}

impl Constraints {
    pub(super) fn of(watched: &PodWithRequests, pod_info: &PodInfo) -> Self {
        let spec = watched.pod.spec.clone().unwrap_or_default();
        Self {
            selector: NodeSelector::new(
                &spec.node_selector.clone().unwrap_or_default(),
                spec.affinity.as_ref(),
            ),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            affinity_terms: terms(&spec, Affinity::Pod, &pod_info.namespace, &pod_info.labels),
            spread_constraints: spread_constraints(&spec, &pod_info.labels),
            features: watched.node_features.clone(),
            ephemeral_claims: ephemeral_claims(&watched.pod).collect(),
            priority: watched.scheduling.priority,
        }
    }

    /// As in kube-scheduler, a pod counts for the affinity only if it matches all terms.
    pub(super) fn has_affinity_to(&self, pod: &PodInfo, namespaces: &Index<Labels>) -> bool {
        !self.affinity_terms.is_empty()
            && self
                .affinity_terms
                .iter()
                .all(|term| term.matches(pod, namespaces))
    }

    pub(super) fn tolerates_all(&self, taints: &[Taint]) -> bool {
        taints.iter().all(|taint| self.tolerates(taint))
    }

    pub(super) fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations
            .iter()
            .any(|toleration| tolerates(toleration, taint))
    }
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    long_running_containers(spec)
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            let number = port.host_port.filter(|number| *number != 0)?;
            Some(HostPort {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_string()),
                address: port.host_ip.clone().unwrap_or_default(),
                port: number,
            })
        })
        .collect()
}

/// The required terms of an affinity.
fn terms(spec: &PodSpec, affinity: Affinity, namespace: &str, labels: &Labels) -> Vec<PodTerm> {
    scheduling::required_terms(spec, affinity)
        .map(|term| PodTerm::of(term, namespace, labels))
        .collect()
}

fn spread_constraints(spec: &PodSpec, labels: &Labels) -> Vec<SpreadConstraint> {
    scheduling::required_spreads(spec)
        .map(|spread| SpreadConstraint {
            topology_key: spread.topology_key().to_string(),
            skew_max: spread.skew_max(),
            domains_min: spread.domains_min(),
            honors_node_affinity: spread.honors_node_affinity(),
            honors_node_taints: spread.honors_node_taints(),
            selector: spread.selector(labels),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Namespace;
    use serde_json::{Value, json};
    use svcnet_runtime::Change;

    use super::*;

    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

    fn pod_info(spec: Value) -> PodInfo {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "a", "labels": {"app": "web", "hash": "1"}},
            "spec": spec,
        });
        PodInfo::of(&serde_json::from_value(pod).unwrap())
    }

    fn host_ports_on(ip: &str) -> Vec<HostPort> {
        let port = json!({
            "containerPort": 80,
            "hostPort": 80,
            "hostIP": ip,
            "protocol": "TCP",
        });
        pod_info(json!({"containers": [{"name": "c", "ports": [port, {"containerPort": 81}]}]})).host_ports
    }

    #[test]
    fn ports_of_the_host_conflict_by_address() {
        let any = host_ports_on("");
        let one = host_ports_on("192.0.2.1");
        let other = host_ports_on("192.0.2.2");

        assert_eq!(any.len(), 1);
        assert!(any[0].conflicts(&one[0]));
        assert!(one[0].conflicts(&any[0]));
        assert!(!one[0].conflicts(&other[0]));

        let any_v6 = host_ports_on("::");
        assert!(any_v6[0].conflicts(&any[0]));
        assert!(any_v6[0].conflicts(&host_ports_on("2001:db8::1")[0]));
        assert!(!any_v6[0].conflicts(&one[0]));
    }

    fn term(more: Value) -> PodTerm {
        let mut term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
        term.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let spec = json!({"containers": [], "affinity": {"podAntiAffinity": {REQUIRED: [term]}}});
        pod_info(spec).anti_affinity.remove(0)
    }

    #[test]
    fn label_keys_narrow_the_selector_unless_they_are_merged_into_it() {
        let peer = pod_info(json!({"containers": []}));
        let selects_peer = |more: Value| term(more).matches(&peer, &Index::default());

        assert!(selects_peer(json!({"matchLabelKeys": ["hash", "absent"]})));
        assert!(selects_peer(json!({"mismatchLabelKeys": ["absent"]})));
        assert!(!selects_peer(json!({"mismatchLabelKeys": ["hash"]})));

        let other_hash = json!({"matchLabels": {"hash": "2"}});
        assert!(!selects_peer(
            json!({"labelSelector": other_hash, "matchLabelKeys": ["hash"]})
        ));

        // The pod was created with another hash.
        let merged = json!({"matchExpressions": [{"key": "hash", "operator": "NotIn", "values": ["2"]}]});
        assert!(selects_peer(
            json!({"labelSelector": merged, "mismatchLabelKeys": ["hash"]})
        ));
    }

    fn team(name: &str) -> Value {
        json!({"namespaceSelector": {"matchLabels": {"team": name}}})
    }

    #[test]
    fn terms_select_pods_of_their_namespace_and_version() {
        let namespace = json!({"metadata": {"name": "b", "labels": {"team": "x"}}});
        let namespace: Namespace = serde_json::from_value(namespace).unwrap();
        let mut namespaces = Index::default();
        namespaces.take(Change::Apply(Arc::new(namespace)), |namespace: &Namespace| {
            namespace.metadata.labels.clone()
        });

        let mut other = pod_info(json!({"containers": []}));

        assert!(term(json!({})).matches(&other, &namespaces));

        let mut labels = Labels::clone(&other.labels);
        labels.insert("hash".to_string(), "2".to_string());
        other.labels = SharedLabels::new(Some(&labels));
        assert!(!term(json!({"matchLabelKeys": ["hash"]})).matches(&other, &namespaces));

        other.namespace = "b".to_string();
        assert!(!term(json!({})).matches(&other, &namespaces));
        assert!(term(json!({"namespaces": ["b"]})).matches(&other, &namespaces));
        assert!(term(json!({"namespaceSelector": {}})).matches(&other, &namespaces));

        assert!(term(team("x")).matches(&other, &namespaces));
        assert!(!term(team("y")).matches(&other, &namespaces));
    }
}
