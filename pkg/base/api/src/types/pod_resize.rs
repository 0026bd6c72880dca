//! Which amounts count for a container while its pod is being resized (k8s.io/component-helpers/resource).

use std::collections::HashMap;

use serde_json::Value;

/// What a kubelet reports about the resources of a pod's containers.
pub(crate) struct ResizeStatus<'a> {
    /// The container statuses that report resources, by name.
    statuses: HashMap<&'a str, &'a Value>,
    /// Whether the kubelet has rejected the desired resources.
    is_infeasible: bool,
}

impl<'a> ResizeStatus<'a> {
    pub(crate) fn of(pod: &'a Value) -> Self {
        let list = |name: &str| pod["status"][name].as_array().into_iter().flatten();
        let statuses = list("containerStatuses").chain(list("initContainerStatuses"));
        let statuses = statuses.filter(|status| status["resources"].is_object());
        let pending = list("conditions").find(|condition| condition["type"] == "PodResizePending");
        Self {
            statuses: statuses
                .filter_map(|status| Some((status["name"].as_str()?, status)))
                .collect(),
            is_infeasible: pending.is_some_and(|condition| condition["reason"] == "Infeasible"),
        }
    }

    /// The lists of amounts whose maximum counts as the `requests` or `limits` of a container, each as an
    /// object and its field.
    pub(crate) fn sources<'b>(&'b self, container: &'b Value, part: &'b str) -> Vec<(&'b Value, &'b str)> {
        let desired = (&container["resources"], part);
        let name = container["name"].as_str().unwrap_or_default();
        let Some(&status) = self.statuses.get(name) else {
            return vec![desired];
        };

        let mut sources = Vec::with_capacity(3);
        if !self.is_infeasible {
            sources.push(desired);
        }
        sources.push((&status["resources"], part));
        if part == "requests" {
            sources.push((status, "allocatedResources"));
        }
        sources
    }
}
