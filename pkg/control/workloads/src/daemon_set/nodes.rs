//! Which nodes a DaemonSet runs on.

use k8s_openapi::api::core::v1::Toleration;
use serde_json::json;
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::selector::{NodeSelector, tolerates};

use crate::object::manifest::Manifest;
use crate::object::node::NodeView;
use crate::object::pod_spec::RawPodSpec;
use crate::object::template::Template;

/// Taints that pods of DaemonSets tolerate, with their effects (`AddOrUpdateDaemonPodTolerations`).
const TOLERATED: [(&str, TaintEffect); 6] = [
    ("node.kubernetes.io/not-ready", TaintEffect::NoExecute),
    ("node.kubernetes.io/unreachable", TaintEffect::NoExecute),
    ("node.kubernetes.io/disk-pressure", TaintEffect::NoSchedule),
    ("node.kubernetes.io/memory-pressure", TaintEffect::NoSchedule),
    ("node.kubernetes.io/pid-pressure", TaintEffect::NoSchedule),
    ("node.kubernetes.io/unschedulable", TaintEffect::NoSchedule),
];
/// Tolerated by pods with `hostNetwork`.
const NETWORK_UNAVAILABLE: (&str, TaintEffect) =
    ("node.kubernetes.io/network-unavailable", TaintEffect::NoSchedule);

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
        Self {
            node_name: spec.node_name().map(str::to_string),
            selector: spec.node_selector(),
            tolerations: spec.tolerations(),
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
            match TaintEffect::of(taint) {
                Some(TaintEffect::NoExecute) => return Placement::Remove,
                Some(TaintEffect::NoSchedule) => placement = Placement::Keep,
                _ => {}
            }
        }
        placement
    }
}

/// A `PodSpec` with the tolerations that DaemonSet pods get.
fn with_tolerations(mut spec: RawPodSpec) -> RawPodSpec {
    for (key, effect) in TOLERATED {
        spec.tolerate(key, effect);
    }
    if spec.is_on_host_network() {
        let (key, effect) = NETWORK_UNAVAILABLE;
        spec.tolerate(key, effect);
    }

    spec
}

/// Pins a pod to this node through its node affinity.
pub(super) fn bind(manifest: &mut Manifest, node: &str) {
    manifest.spec = with_tolerations(RawPodSpec(manifest.spec.take())).0;

    let field = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    manifest.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
}
