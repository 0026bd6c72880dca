//! Which nodes a DaemonSet runs on.

use k8s_openapi::api::core::v1::Toleration;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_model::Fields as _;
use svcnet_model::selector::{NodeSelector, tolerates};

use crate::object::manifest::Manifest;
use crate::object::meta::Labels;
use crate::object::node::NodeView;
use crate::object::template::Template;

/// Taints that pods of DaemonSets tolerate, with their effects (`AddOrUpdateDaemonPodTolerations`).
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// Tolerated by pods with `hostNetwork`.
const NETWORK_UNAVAILABLE: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// Whether a DaemonSet's pod should run on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    Run,
    /// A pod that runs may stay, but no new one starts.
    Keep,
    Remove,
}

/// A template's requirements for a node.
pub(super) struct NodeConstraints {
    node_name: Option<String>,
    selector: NodeSelector,
    tolerations: Vec<Toleration>,
}

impl NodeConstraints {
    pub(super) fn of(template: &Template) -> Self {
        let spec = with_tolerations(template.spec());
        let labels = spec
            .get("nodeSelector")
            .and_then(|labels| Labels::deserialize(labels).ok());
        let tolerations = spec
            .get("tolerations")
            .and_then(|list| Vec::deserialize(list).ok());

        let node_name = match spec.text("nodeName") {
            "" => None,
            name => Some(name.to_string()),
        };

        Self {
            node_name,
            selector: NodeSelector::new(&labels.unwrap_or_default(), spec.get("affinity")),
            tolerations: tolerations.unwrap_or_default(),
        }
    }

    pub(super) fn placement(&self, name: &str, node: &NodeView) -> Placement {
        let is_other = self.node_name.as_ref().is_some_and(|required| required != name);
        if is_other || !self.selector.matches(name, &node.labels) {
            return Placement::Remove;
        }

        let mut placement = Placement::Run;
        for taint in &node.taints {
            if self
                .tolerations
                .iter()
                .any(|toleration| tolerates(toleration, taint))
            {
                continue;
            }
            match taint.effect.as_str() {
                "NoExecute" => return Placement::Remove,
                "NoSchedule" => placement = Placement::Keep,
                _ => {}
            }
        }
        placement
    }
}

/// A `PodSpec` with the tolerations that DaemonSet pods get.
fn with_tolerations(mut spec: Value) -> Value {
    let mut tolerated = TOLERATED.to_vec();
    if spec.flag("hostNetwork") {
        tolerated.push(NETWORK_UNAVAILABLE);
    }

    let mut tolerations = spec.list("tolerations").to_vec();
    for (key, effect) in tolerated {
        let toleration = json!({"key": key, "operator": "Exists", "effect": effect});
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }

    spec["tolerations"] = json!(tolerations);
    spec
}

/// Pins a pod to this node through its node affinity.
pub(super) fn bind(manifest: &mut Manifest, node: &str) {
    manifest.spec = with_tolerations(manifest.spec.take());

    let field = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    manifest.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
}
