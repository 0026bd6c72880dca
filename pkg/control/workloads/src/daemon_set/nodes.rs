//! Which nodes a DaemonSet runs on.

use k8s_openapi::api::core::v1::Toleration;
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::selector::{NodeSelector, tolerates};

use crate::object::manifest::Manifest;
use crate::object::node::NodeView;
use crate::object::pod_spec::TemplateSpec;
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
        let spec = template.spec();
        let selector = spec.node_selector();
        let mut tolerations = daemon_tolerations(&spec);
        tolerations.extend(spec.tolerations);

        Self {
            node_name: spec.node_name,
            selector,
            tolerations,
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

/// The tolerations that DaemonSet pods get in addition to those of their template.
fn daemon_tolerations(spec: &TemplateSpec) -> Vec<Toleration> {
    let mut taints = TOLERATED.to_vec();
    if spec.host_network {
        taints.push(NETWORK_UNAVAILABLE);
    }

    taints
        .into_iter()
        .map(|(key, effect)| Toleration {
            key: Some(key.to_string()),
            operator: Some("Exists".to_string()),
            effect: Some(effect.as_str().to_string()),
            ..Toleration::default()
        })
        .collect()
}

/// Pins a pod of this template to a node through its node affinity.
pub(super) fn bind(pod: &mut Manifest, template: &Template, node: &str) {
    for toleration in daemon_tolerations(&template.spec()) {
        pod.add_toleration(&toleration);
    }
    pod.require_node(node);
}
