//! Selects the requests and limits that count during an in-place resize (k8s.io/component-helpers/resource).

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use crate::fields::Fields as _;

/// The resources of a pod and its containers, as reported by the kubelet.
pub struct ResizeStatus<'a> {
    pod: &'a Value,
    /// The statuses of containers and sidecars that report resources, by name. For other init containers,
    /// only the spec counts.
    statuses: HashMap<&'a str, &'a Value>,
    /// Whether the kubelet has rejected the desired resources.
    is_infeasible: bool,
}

impl<'a> ResizeStatus<'a> {
    pub fn of(pod: &'a Value) -> Self {
        let status = &pod["status"];
        let sidecars: HashSet<&str> = pod["spec"]
            .list("initContainers")
            .iter()
            .filter(|container| container.text("restartPolicy") == "Always")
            .map(|container| container.text("name"))
            .collect();
        let sidecar_statuses = status
            .list("initContainerStatuses")
            .iter()
            .filter(|status| sidecars.contains(status.text("name")));

        let statuses = status
            .list("containerStatuses")
            .iter()
            .chain(sidecar_statuses)
            .filter(|status| status["resources"].is_object())
            .filter_map(|status| {
                let name = status["name"].as_str()?;
                Some((name, status))
            })
            .collect();

        let pending = status
            .list("conditions")
            .iter()
            .find(|condition| condition.text("type") == "PodResizePending");

        Self {
            pod,
            statuses,
            is_infeasible: pending.is_some_and(|condition| condition.text("reason") == "Infeasible"),
        }
    }

    /// The resource lists whose maximum is the effective `requests` or `limits` of a container. Each list is
    /// returned as a JSON object and the name of the field that holds it.
    pub fn sources<'b>(&'b self, container: &'b Value, part: &'b str) -> Vec<(&'b Value, &'b str)> {
        let name = container.text("name");
        self.resource_lists(container, self.statuses.get(name).copied(), part)
    }

    /// Like [`Self::sources`], for pod-level resources. A kubelet also reports amounts that the pod does not
    /// declare at that level, which callers must ignore.
    pub fn pod_sources<'b>(&'b self, part: &'b str) -> Vec<(&'b Value, &'b str)> {
        let status = if self.pod["status"]["resources"].is_object() {
            Some(&self.pod["status"])
        } else {
            None
        };
        self.resource_lists(&self.pod["spec"], status, part)
    }

    fn resource_lists<'b>(
        &self,
        spec: &'b Value,
        status: Option<&'b Value>,
        part: &'b str,
    ) -> Vec<(&'b Value, &'b str)> {
        let desired = (&spec["resources"], part);
        let Some(status) = status else {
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
