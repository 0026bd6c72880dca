//! The features that a kubelet must list in its Node's `status.declaredFeatures`, because older kubelets
//! would silently ignore a field (k8s.io/component-helpers/nodedeclaredfeatures).

use serde_json::Value;

use crate::fields::Fields as _;

const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";
const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";

/// The features that a node needs to run a pod with this spec.
pub(crate) fn required_for_scheduling(spec: &Value) -> Vec<&'static str> {
    let restarts_all = spec
        .list("containers")
        .iter()
        .chain(spec.list("initContainers"))
        .flat_map(|container| container.list("restartPolicyRules"))
        .any(|rule| rule.text("action") == "RestartAllContainers");

    if restarts_all {
        vec![RESTART_ALL_CONTAINERS]
    } else {
        Vec::new()
    }
}

/// The features that a node needs to resize a pod from one spec to another.
pub fn needed_to_resize(old: &Value, new: &Value) -> Vec<&'static str> {
    let mut features = Vec::new();
    if is_resized(old, new) {
        features.push(RESIZE_POD_LEVEL);
    }

    let resizes_init_container = old
        .list("initContainers")
        .iter()
        .zip(new.list("initContainers"))
        .any(|(old, new)| old.text("restartPolicy") != "Always" && is_resized(old, new));
    if resizes_init_container {
        features.push(RESIZE_INIT_CONTAINERS);
    }

    features
}

fn is_resized(old: &Value, new: &Value) -> bool {
    ["requests", "limits"]
        .into_iter()
        .any(|part| !amounts(old, part).eq(amounts(new, part)))
}

fn amounts<'a>(owner: &'a Value, part: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    owner["resources"][part].as_object().into_iter().flatten()
}
