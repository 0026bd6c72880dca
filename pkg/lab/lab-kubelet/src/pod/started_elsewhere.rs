//! Recognizes Pods that represent something that is already running. A second copy would take over the Pod's
//! address.

use serde::Deserialize;
use svcnet_model::wellknown::{ANNOTATION_NOT_FOR_KUBELETS, LABEL_CREATED_BY};
use svcnet_runtime::WholeObject;

#[derive(Deserialize)]
struct WithSpec {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    image: String,
}

/// Whether the Pod represents a process of `lab pod run`, or a container that the CNI daemon has registered.
pub(super) fn is_started_elsewhere(pod: &WholeObject) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key(ANNOTATION_NOT_FOR_KUBELETS)) || is_from_first_release(pod)
}

/// Release b11d89b did not write the annotation.
fn is_from_first_release(pod: &WholeObject) -> bool {
    let creator = pod
        .metadata
        .labels
        .as_ref()
        .and_then(|all| all.get(LABEL_CREATED_BY));
    let fields = WithSpec::deserialize(&pod.fields);
    let is_process = fields.is_ok_and(|WithSpec { spec }| match spec.containers.as_slice() {
        [only] => only.name == "main" && only.image.starts_with("process/"),
        _ => false,
    });

    is_process || creator.is_some_and(|creator| creator == "cni")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn is_skipped(metadata: Value, name: &str, image: &str) -> bool {
        let pod = json!({
            "metadata": metadata,
            "spec": {"containers": [{"name": name, "image": image}]},
        });
        is_started_elsewhere(&serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn pods_that_run_already_are_recognized_in_the_forms_of_all_releases() {
        let annotated = json!({"annotations": {"svcnet.io/not-for-kubelets": "true"}});
        assert!(is_skipped(annotated, "main", "(process sleep)"));
        assert!(is_skipped(json!({}), "main", "process/svcnet-responder"));
        assert!(is_skipped(
            json!({"labels": {"svcnet.io/created-by": "cni"}}),
            "main",
            "unknown"
        ));
        assert!(!is_skipped(json!({}), "main", "nginx"));
        assert!(!is_skipped(json!({}), "web", "process/manager"));
    }
}
