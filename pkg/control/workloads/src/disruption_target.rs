//! Resets the condition `DisruptionTarget` of a pod whose eviction was abandoned (pkg/controller/disruption).
//! Otherwise, a Job's `podFailurePolicy` would attribute a later failure of the pod to the disruption.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use crate::object::pod::DISRUPTION_TARGET;
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// `stalePodDisruptionTimeout`
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// Plans the pods of a namespace, under the key of a budget without a name.
pub(crate) fn plan(view: &View, namespace: &str, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    for pod in view.pods.in_namespace(namespace) {
        let Some(since) = pod.disrupted_since() else {
            continue;
        };
        let deadline = since.saturating_add(DELETION_TIMEOUT).unwrap_or(Timestamp::MAX);
        if deadline > now {
            outcome.requeue_at(deadline);
            continue;
        }

        let condition = json!({
            "type": DISRUPTION_TARGET,
            "status": "False",
            "observedGeneration": pod.meta.generation,
            "lastTransitionTime": Time(now),
            "reason": null,
            "message": null,
        });
        outcome.add(Operation::pod_condition(&pod.meta, condition));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kind::POD;
    use crate::simulation::Simulation;

    #[test]
    fn only_an_abandoned_eviction_is_reset_after_two_minutes() {
        for (reason, phase, is_deleted, hours_ahead, expected) in [
            ("EvictionByEvictionAPI", "Running", false, 0, "False"),
            ("PreemptionByScheduler", "Pending", false, 24, "False"),
            ("EvictionByEvictionAPI", "Running", true, 0, "True"),
            ("DeletionByPodGC", "Failed", false, 0, "True"),
            ("TerminationByKubelet", "Running", false, 0, "True"),
        ] {
            let mut cluster = Simulation::new();
            let condition = json!({
                "type": DISRUPTION_TARGET,
                "status": "True",
                "reason": reason,
                "lastTransitionTime": Time(cluster.now + SignedDuration::from_hours(hours_ahead)),
            });
            cluster.insert(
                POD,
                json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1"}}),
            );
            cluster.edit(POD, "p", |pod| {
                pod["status"] = json!({"phase": phase, "conditions": [condition]})
            });
            if is_deleted {
                cluster.delete(POD, "p");
            }
            cluster.settle();

            for (seconds, expected) in [(119, "True"), (1, expected)] {
                cluster.advance_clock(seconds);
                cluster.settle();
                assert_eq!(
                    cluster.pod("p")["status"]["conditions"][0]["status"],
                    expected,
                    "{reason}"
                );
            }
        }
    }
}
