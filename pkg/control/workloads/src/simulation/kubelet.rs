//! The simulated scheduler and kubelets, which bind, start and stop pods.

use k8s_openapi::api::core::v1;
use serde::Deserialize as _;
use serde_json::{Value, json};
use svcnet_model::meta;
use svcnet_model::read::pod::{node_name, phase};
use svcnet_model::types::{ObjectKey, Pod};

use super::{Simulation, merge, storage_key};
use crate::kind::POD;

const DEFAULT_NODE: &str = "n1";

impl Simulation {
    /// The number of pods that are running and not being deleted.
    pub(crate) fn running_pod_count(&self) -> usize {
        self.list(POD)
            .into_iter()
            .filter(|pod| !meta::is_terminating(pod) && phase(&decode(pod)) == "Running")
            .count()
    }

    /// Advances a pod by one step: it is bound, becomes ready, or terminates after its deletion.
    pub(crate) fn advance_pod(&mut self, name: &str) {
        let key = ObjectKey::new("default", name);
        let Some(mut object) = self.objects.get(&storage_key(POD, &key)).cloned() else {
            return;
        };

        let pod = decode(&object);
        let patch = if meta::is_terminating(&object) {
            let phase = if phase(&pod) == "Succeeded" {
                "Succeeded"
            } else {
                "Failed"
            };
            json!({"metadata": {"deletionGracePeriodSeconds": 0}, "status": {"phase": phase}})
        } else if node_name(&pod).is_none() {
            json!({"spec": {"nodeName": target_node(&object).as_deref().unwrap_or(DEFAULT_NODE)}})
        } else if phase(&pod) == "Pending" {
            let ready =
                json!({"type": "Ready", "status": "True", "lastTransitionTime": self.now.to_string()});
            json!({"status": {"phase": "Running", "conditions": [ready]}})
        } else {
            return;
        };

        merge(&mut object, &patch);
        self.store(POD, object);
    }

    pub(crate) fn advance_pods(&mut self) {
        for name in self.pod_names() {
            self.advance_pod(&name);
        }
    }

    /// Makes a pod exit with this code.
    pub(crate) fn exit_pod(&mut self, name: &str, exit_code: i32) {
        let terminated = json!({"exitCode": exit_code, "finishedAt": self.now.to_string()});
        let patch = json!({
            "spec": {"nodeName": DEFAULT_NODE},
            "status": {
                "phase": if exit_code == 0 { "Succeeded" } else { "Failed" },
                "conditions": null,
                "containerStatuses": [{"name": "c", "restartCount": 0, "state": {"terminated": terminated}}],
            },
        });
        self.edit(POD, name, |pod| merge(pod, &patch));
    }
}

/// Whether a pod stays until its kubelet deletes it without a grace period.
pub(super) fn must_confirm_deletion(object: &Value) -> bool {
    let pod = decode(object);
    node_name(&pod).is_some() && pod.metadata.deletion_grace_period_seconds != Some(0)
}

/// The node that the affinity of a DaemonSet's pod selects.
pub(crate) fn target_node(object: &Value) -> Option<String> {
    let affinity = v1::Pod::deserialize(object)
        .unwrap()
        .spec?
        .affinity?
        .node_affinity?;
    let selector = affinity.required_during_scheduling_ignored_during_execution?;
    let fields = selector.node_selector_terms.first()?.match_fields.as_ref()?;
    fields.first()?.values.as_ref()?.first().cloned()
}

fn decode(object: &Value) -> Pod {
    Pod::deserialize(object).unwrap()
}
