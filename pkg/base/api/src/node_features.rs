//! The features that a kubelet must list in its Node's `status.declaredFeatures`, because older kubelets would
//! silently ignore a field (k8s.io/component-helpers/nodedeclaredfeatures).

use serde_json::Value;

use crate::rules::Fields;

const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";
const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";

/// The features that a node needs to run a pod with this spec.
pub(crate) fn needed_to_run(spec: &Value) -> Vec<&'static str> {
    let containers = spec.list("containers").iter().chain(spec.list("initContainers"));
    let mut rules = containers.flat_map(|container| container.list("restartPolicyRules"));
    if rules.any(|rule| rule["action"] == "RestartAllContainers") {
        return vec![RESTART_ALL_CONTAINERS];
    }
    Vec::new()
}

/// The features that a node needs to resize a pod from one spec to another.
pub fn needed_to_resize(old: &Value, new: &Value) -> Vec<&'static str> {
    let mut features = Vec::new();
    if is_resized(old, new) {
        features.push(RESIZE_POD_LEVEL);
    }

    let mut pairs = old.list("initContainers").iter().zip(new.list("initContainers"));
    if pairs.any(|(old, new)| old["restartPolicy"] != "Always" && is_resized(old, new)) {
        features.push(RESIZE_INIT_CONTAINERS);
    }
    features
}

fn is_resized(old: &Value, new: &Value) -> bool {
    let mut parts = ["requests", "limits"].into_iter();
    parts.any(|part| !old["resources"].entries(part).eq(new["resources"].entries(part)))
}
