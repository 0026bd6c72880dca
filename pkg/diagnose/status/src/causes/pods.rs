//! Finds the pods that a finding keeps from running, and with them the Services and routes.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::{node, pod};
use svcnet_model::selector::{LabelSelector, tolerates};
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_why::{Cluster, findings};

use crate::catalogue::FindingId as Id;
use crate::finding::{Detail, Finding, ObjectRef};
use crate::host_health::DiskUse;
use crate::{abbreviated_list, count};

/// A kubelet evicts first, and reports the pressure with its next status.
const CONDITION_DELAY_SECONDS_MAX: i64 = 60;

/// Why a node runs no pods.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum NodeFault {
    NotReady,
    /// The kubelet cannot start containers, although the node may still be ready.
    Runtime,
    Disk,
    Memory,
    Pids,
}

/// The findings that can affect pods, as indexes.
pub(super) struct PodCauses<'f, 'c> {
    findings: &'f [Finding],
    cluster: &'c Cluster,
    nodes: HashMap<(&'f str, NodeFault), usize>,
    /// The pods that a finding lists itself.
    pods: HashMap<&'f ObjectKey, usize>,
    /// The claims without a directory, by `namespace/name`.
    claims: HashMap<&'f str, usize>,
}

impl<'f, 'c> PodCauses<'f, 'c> {
    pub(super) fn of(findings: &'f [Finding], cluster: &'c Cluster) -> Self {
        let mut causes = Self {
            findings,
            cluster,
            nodes: HashMap::new(),
            pods: HashMap::new(),
            claims: HashMap::new(),
        };

        for (index, finding) in findings.iter().enumerate() {
            if let Detail::Pulls(_, pods) | Detail::Pods(pods) = &finding.detail {
                causes.pods.extend(pods.iter().map(|pod| (pod, index)));
            } else if finding.id == Id::ClaimDirectoryMissing {
                causes.claims.insert(&finding.object.name, index);
            } else if let Some(key) = finding.node.as_deref().zip(node_fault(finding)) {
                causes.nodes.entry(key).or_insert(index);
            }
        }
        causes
    }

    /// The pods that a fault of a node affects, unless a finding already counts them.
    pub(super) fn disrupted(&self) -> impl Iterator<Item = (&'c Pod, usize)> {
        let pods = self.cluster.pods.iter();
        pods.filter_map(|pod| Some((pod, self.node_cause(pod)?)))
            .filter(|(pod, _)| self.listed_cause(pod).is_none())
    }

    /// Sets the direct causes of Services without endpoints, and of what depends on them.
    pub(super) fn explain_services(&self, causes: &mut [Option<usize>]) {
        if self.nodes.is_empty() && self.pods.is_empty() && self.claims.is_empty() {
            return;
        }

        let mut services = HashMap::new();
        for (index, finding) in self.findings.iter().enumerate() {
            if finding.id == Id::ServiceNoEndpoints
                && let Some(cause) = self.service_cause(&finding.object.name)
                // An error is not listed under a warning.
                && (self.findings[cause].is_error() || causes[cause].is_some())
            {
                causes[index] = Some(cause);
                services.insert(finding.object.name.as_str(), index);
            }
        }

        for (index, finding) in self.findings.iter().enumerate() {
            if let Some(cause) = awaited_service(finding).and_then(|name| services.get(name)) {
                causes[index] = Some(*cause);
            }
        }
    }

    /// Returns `None` if any pod has a problem of its own.
    fn service_cause(&self, service: &str) -> Option<usize> {
        let (namespace, name) = service.split_once('/')?;
        let pods = findings::selected_pods(self.cluster, self.cluster.service(namespace, name)?);
        let (former, current): (Vec<&Pod>, Vec<&Pod>) = pods
            .into_iter()
            .partition(|pod| pod::has_finished(pod) || pod.metadata.deletion_timestamp.is_some());
        if current.is_empty() {
            return former
                .into_iter()
                .find_map(|pod| self.listed_cause(pod).or_else(|| self.node_cause(pod)));
        }

        let causes: Option<Vec<usize>> = current.into_iter().map(|pod| self.cause(pod)).collect();
        causes?.into_iter().min()
    }

    fn listed_cause(&self, pod: &Pod) -> Option<usize> {
        self.pods.get(&ObjectKey::of(&pod.metadata)).copied()
    }

    fn cause(&self, pod: &Pod) -> Option<usize> {
        let key = ObjectKey::of(&pod.metadata);
        let claim =
            || pod::claims(pod).find_map(|name| self.claims.get(&*format!("{}/{name}", key.namespace)));
        self.pods
            .get(&key)
            .or_else(claim)
            .copied()
            .or_else(|| self.node_cause(pod))
    }

    fn node_cause(&self, pod: &Pod) -> Option<usize> {
        if self.nodes.is_empty() || pod::is_ready(pod) {
            return None;
        }
        let Some(node) = pod::node_name(pod) else {
            return self.scheduling_cause(pod);
        };

        let faults: &[NodeFault] = match eviction_message(pod) {
            Some(message) if message.contains("resource: memory") => &[NodeFault::Memory],
            Some(message) if message.contains("resource: pids") => &[NodeFault::Pids],
            Some(_) => &[NodeFault::Disk],
            // The kubelet has rejected the pod.
            None if pod::has_finished(pod) && pod::containers(pod).next().is_none() => {
                &[NodeFault::Disk, NodeFault::Memory, NodeFault::Pids]
            }
            None if pod::has_finished(pod) || has_failing_container(pod) => &[],
            None if pod::phase(pod) == "Pending" => {
                &[NodeFault::NotReady, NodeFault::Runtime, NodeFault::Disk]
            }
            None => &[NodeFault::NotReady],
        };
        faults
            .iter()
            .filter(|fault| self.finished_before(pod, node, **fault) != Some(true))
            .find_map(|fault| self.nodes.get(&(node, *fault)).copied())
    }

    /// Whether a pod was evicted or rejected before the node's pressure last changed. Such pods are kept.
    fn finished_before(&self, pod: &Pod, node: &str, fault: NodeFault) -> Option<bool> {
        let pressure = match fault {
            _ if !pod::has_finished(pod) => return None,
            NodeFault::Disk => "DiskPressure",
            NodeFault::Memory => "MemoryPressure",
            NodeFault::Pids => "PIDPressure",
            NodeFault::NotReady | NodeFault::Runtime => return None,
        };
        let changed = &node::condition(self.cluster.node(node)?, pressure)?.last_transition_time;
        let finished = match pod::condition(pod, "DisruptionTarget") {
            Some(eviction) => &eviction.last_transition_time,
            None => &pod.metadata.creation_timestamp,
        };
        Some(changed.as_ref()?.0.duration_since(finished.as_ref()?.0).as_secs() > CONDITION_DELAY_SECONDS_MAX)
    }

    fn scheduling_cause(&self, pod: &Pod) -> Option<usize> {
        let message = pod::condition(pod, "PodScheduled")?.message.as_deref()?;
        // A pod that is too large for one node may be too large for all.
        if !message.contains("taint") || message.contains("Insufficient") {
            return None;
        }

        if message.contains("pod affinity rules") && self.has_affinity_partner(pod) == Some(false) {
            return None;
        }

        let labels = pod.spec.as_ref()?.node_selector.clone().unwrap_or_default();
        let selector = LabelSelector::from_labels(&labels);
        self.cluster
            .nodes
            .iter()
            .filter(|node| selector.matches_labels(node.metadata.labels.as_ref()))
            .find_map(|node| self.taint_cause(pod, node))
    }

    /// Whether any pod has the labels for all required affinity terms. Otherwise, no node's recovery helps.
    fn has_affinity_partner(&self, pod: &Pod) -> Option<bool> {
        let affinity = pod.spec.as_ref()?.affinity.as_ref()?;
        let selectors: Vec<LabelSelector> =
            affinity["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
                .as_array()?
                .iter()
                .map(|term| LabelSelector::from_json(&term["labelSelector"]).ok())
                .collect::<Option<_>>()?;

        Some(self.cluster.pods.iter().any(|other| {
            let labels = other.metadata.labels.as_ref();
            selectors.iter().all(|selector| selector.matches_labels(labels))
        }))
    }

    /// Returns a cause only if findings explain all taints that keep the pod off the node.
    fn taint_cause(&self, pod: &Pod, node: &Node) -> Option<usize> {
        let name = node.metadata.name.as_deref()?;
        let mut cause = None;
        for taint in node::taints(node) {
            let is_tolerated = pod::tolerations(pod)
                .iter()
                .any(|toleration| tolerates(toleration, taint));
            if is_tolerated || taint.effect == "PreferNoSchedule" {
                continue;
            }

            let fault = match taint.key.strip_prefix("node.kubernetes.io/")? {
                "not-ready" | "unreachable" => NodeFault::NotReady,
                "disk-pressure" => NodeFault::Disk,
                "memory-pressure" => NodeFault::Memory,
                "pid-pressure" => NodeFault::Pids,
                _ => return None,
            };
            cause = Some(*self.nodes.get(&(name, fault))?);
        }
        cause
    }
}

/// The Service whose lack of endpoints a finding about a route, an address or a webhook reports.
fn awaited_service(finding: &Finding) -> Option<&str> {
    match finding.id {
        Id::RouteNoEndpoints | Id::AddressUnanswered => finding.service.as_deref(),
        Id::RouteDegraded | Id::WebhookDown | Id::WebhookBypassed | Id::ConversionWebhookDown => {
            let (subject, _) = finding.cause.split_once(" has no ready endpoint")?;
            subject.rsplit(' ').next()
        }
        _ => None,
    }
}

fn node_fault(finding: &Finding) -> Option<NodeFault> {
    match finding.id {
        Id::NodeNotReady => Some(NodeFault::NotReady),
        Id::KubeletDown | Id::ContainerdDown => Some(NodeFault::Runtime),
        Id::DiskReadOnly | Id::DiskUnavailable if finding.is_disk_of(DiskUse::Pods) => {
            Some(NodeFault::Runtime)
        }
        Id::DiskFull | Id::DiskPressure if finding.is_disk_of(DiskUse::Pods) => Some(NodeFault::Disk),
        Id::MemoryPressure => Some(NodeFault::Memory),
        Id::PidPressure => Some(NodeFault::Pids),
        _ => None,
    }
}

/// The kubelet's message, as in `The node was low on resource: memory.` (`pkg/kubelet/eviction/helpers.go`).
fn eviction_message(pod: &Pod) -> Option<&str> {
    let message = pod::condition(pod, "DisruptionTarget")?.message.as_deref();
    message.filter(|message| message.contains("low on resource"))
}

fn has_failing_container(pod: &Pod) -> bool {
    pod::containers(pod)
        .filter_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_deref())
        .any(|reason| !["ContainerCreating", "PodInitializing"].contains(&reason))
}

/// Summarizes the pods that `cause` affects.
pub(super) fn finding(cause: &Finding, pods: &[&Pod]) -> Finding {
    let state_of = |pod: &Pod| match pod::phase(pod) {
        _ if pod::has_finished(pod) => "evicted",
        "Pending" => "pending",
        _ => "not ready",
    };

    let mut parts = Vec::new();
    for state in ["evicted", "pending", "not ready"] {
        let matching = pods.iter().filter(|pod| state_of(pod) == state);
        let keys: Vec<ObjectKey> = matching.map(|pod| ObjectKey::of(&pod.metadata)).collect();
        if !keys.is_empty() {
            parts.push(format!(
                "{} {state} ({})",
                count(keys.len(), "pod"),
                abbreviated_list(&keys)
            ));
        }
    }

    let object = match &cause.node {
        // The object of such a cause is the member of etcd.
        Some(node) if cause.prevents_server_start() => ObjectRef::new("Node", node),
        _ => cause.object.clone(),
    };
    Finding::new(Id::PodsDisrupted, object, parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pods_of_an_excluded_server_are_reported_for_its_node() {
        let member = ObjectRef::new("EtcdMember", "s3");
        let cause = Finding {
            node: Some("s3".to_string()),
            ..Finding::new(Id::EtcdServerExcluded, member, "excluded")
        };

        let disrupted = finding(&cause, &[&Pod::default()]);
        assert_eq!(disrupted.object.to_string(), "Node/s3");
        assert_eq!(disrupted.node.as_deref(), Some("s3"));
    }
}
