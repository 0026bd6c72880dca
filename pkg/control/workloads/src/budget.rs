//! PodDisruptionBudgets: how many pods `kubectl drain` may evict, by the rules of kube-controller-manager
//! (pkg/controller/disruption).

use std::collections::{BTreeMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::ObjectKey;
use svcnet_text::terminal::printable;

use crate::kind::Kind;
use crate::object::budget::{Budget, BudgetCondition, Status};
use crate::object::count::{self, IntOrPercent, Rounding};
use crate::object::meta::Owner;
use crate::object::pod::PodView;
use crate::object::status::difference;
use crate::operation::{Operation, Outcome};
use crate::scale::Target;
use crate::view::View;

/// How long an evicted pod counts as disrupted if it is not deleted (`DeletionTimeout`).
const EVICTION_MAX: SignedDuration = SignedDuration::from_mins(2);

/// Why the number of expected pods is unknown. The order of the variants gives `Failed` precedence.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UnknownScale {
    NotReadYet,
    Failed(String),
}

/// The pod counts that a budget's spec resolves to.
#[derive(Default)]
struct ExpectedCounts {
    pods: i32,
    healthy: i32,
}

pub(crate) fn plan(view: &View, budget: &Budget, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let pods: Vec<&PodView> = view
        .pods
        .in_namespace(&budget.meta.key.namespace)
        .filter(|pod| budget.spec.selector.matches(&pod.meta.labels))
        .collect();

    let disrupted_pods = disrupted_pods(budget, &pods, now, &mut outcome);
    let healthy = pods.iter().filter(|pod| {
        !pod.meta.is_terminating && !disrupted_pods.contains_key(&pod.meta.key.name) && pod.is_ready()
    });
    let current_healthy = count::from_len(healthy.count());

    let expected = match expected_counts(view, budget, &pods, &mut outcome) {
        Ok(expected) => expected,
        Err(UnknownScale::NotReadYet) => return outcome,
        Err(UnknownScale::Failed(reason)) => {
            forbid_disruptions(budget, reason, now, &mut outcome);
            return outcome;
        }
    };

    let surplus = if expected.pods > 0 {
        current_healthy.saturating_sub(expected.healthy).max(0)
    } else {
        0
    };

    let status = Status {
        disruptions_allowed: surplus,
        current_healthy,
        desired_healthy: expected.healthy,
        expected_pods: expected.pods,
        observed_generation: budget.meta.generation,
        disrupted_pods,
        conditions: conditions(budget, surplus > 0, None, now),
    };

    if let Some(write) = write_status(budget, &status) {
        outcome.add(write);
        report_unmanaged_pods(budget, &pods, &mut outcome);
    }
    outcome
}

/// Evictions change the same status, so a plan based on a stale one must not undo them.
fn write_status(budget: &Budget, status: &Status) -> Option<Operation> {
    let patch = difference(&budget.status, status)?;
    Some(Operation::conditional_status(
        Kind::PodDisruptionBudget,
        &budget.meta,
        patch,
    ))
}

/// Keeps the last known counts of a budget whose scale is unknown (`failSafe`).
fn forbid_disruptions(budget: &Budget, reason: String, now: Timestamp, outcome: &mut Outcome) {
    let message = format!("Failed to calculate the number of expected pods: {reason}");
    let status = Status {
        disruptions_allowed: 0,
        // Unlike in Kubernetes, a refused eviction then reports the failure, not that the budget is new.
        observed_generation: budget.meta.generation,
        conditions: conditions(budget, false, Some(reason), now),
        ..budget.status.clone()
    };

    if let Some(write) = write_status(budget, &status) {
        outcome.add(write);
        outcome.add(Operation::warning("CalculateExpectedPodCountFailed", message));
    }
}

fn report_unmanaged_pods(budget: &Budget, pods: &[&PodView], outcome: &mut Outcome) {
    let spec = &budget.spec;
    let needs_scale =
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrPercent::Percent(_)));
    if needs_scale && let Some(pod) = pods.iter().find(|pod| pod.meta.owner.is_none()) {
        let message = format!(
            "Pod {} has no controller, so it is not among the expected pods. Use an integer in \
             spec.minAvailable to count it",
            pod.meta.key.name
        );
        outcome.add(Operation::warning("UnmanagedPods", message));
    }
}

/// The evicted pods that have not been deleted yet.
fn disrupted_pods(
    budget: &Budget,
    pods: &[&PodView],
    now: Timestamp,
    outcome: &mut Outcome,
) -> BTreeMap<String, Time> {
    let mut disrupted = budget.status.disrupted_pods.clone();
    let remaining: HashSet<&String> = pods
        .iter()
        .filter(|pod| !pod.meta.is_terminating)
        .map(|pod| &pod.meta.key.name)
        .collect();
    disrupted.retain(|name, at| {
        remaining.contains(name) && at.0.saturating_add(EVICTION_MAX).is_ok_and(|end| end > now)
    });

    if let Some(end) = disrupted
        .values()
        .filter_map(|at| at.0.checked_add(EVICTION_MAX).ok())
        .min()
    {
        outcome.requeue_at(end);
    }

    disrupted
}

fn expected_counts(
    view: &View,
    budget: &Budget,
    pods: &[&PodView],
    outcome: &mut Outcome,
) -> Result<ExpectedCounts, UnknownScale> {
    let spec = &budget.spec;
    if let Some(max_unavailable) = &spec.max_unavailable {
        let scale = total_scale(view, pods, outcome)?;
        return Ok(ExpectedCounts {
            pods: scale,
            healthy: (scale - max_unavailable.of(scale, Rounding::Up)).max(0),
        });
    }

    match &spec.min_available {
        Some(IntOrPercent::Int(min_available)) => Ok(ExpectedCounts {
            pods: count::from_len(pods.len()),
            healthy: *min_available,
        }),
        Some(min_available) => {
            let scale = total_scale(view, pods, outcome)?;
            Ok(ExpectedCounts {
                pods: scale,
                healthy: min_available.of(scale, Rounding::Up),
            })
        }
        None => Ok(ExpectedCounts::default()),
    }
}

/// The total scale of the controllers of these pods.
fn total_scale(view: &View, pods: &[&PodView], outcome: &mut Outcome) -> Result<i32, UnknownScale> {
    let mut sizes: BTreeMap<&str, i32> = BTreeMap::new();
    let mut unknown = None;
    for pod in pods {
        // Pods without a controller do not count.
        let Some(owner) = &pod.meta.owner else { continue };
        match controller_scale(view, pod, owner, outcome) {
            Ok((uid, size)) => {
                sizes.insert(uid, size);
            }
            // The loop continues, so that all scales are requested at once.
            Err(reason) => unknown = unknown.max(Some(reason)),
        }
    }

    match unknown {
        Some(reason) => Err(reason),
        None => Ok(count::sum(sizes.into_values())),
    }
}

/// The uid and the scale of the workload that a pod belongs to.
fn controller_scale<'a>(
    view: &'a View,
    pod: &PodView,
    owner: &Owner,
    outcome: &mut Outcome,
) -> Result<(&'a str, i32), UnknownScale> {
    let key = ObjectKey::new(&pod.meta.key.namespace, &owner.name);
    let found = match owner.built_in_kind() {
        Some(kind @ (Kind::ReplicaSet | Kind::ReplicationController | Kind::StatefulSet)) => {
            view.scale_of(kind, &key)
        }
        _ => {
            let target = Target {
                namespace: key.namespace,
                api_version: owner.api_version.clone(),
                kind: owner.kind.clone(),
                name: key.name,
            };
            let result = view.scales.get(&target);
            outcome.scales.insert(target);
            return match result {
                Some(Ok(scale)) if scale.uid == owner.uid => Ok((&scale.uid, scale.replicas)),
                Some(Ok(_)) => Err(no_controller(pod)),
                Some(Err(reason)) => Err(UnknownScale::Failed(reason.to_string())),
                None => Err(UnknownScale::NotReadYet),
            };
        }
    };

    let (mut controller, mut size) = match found {
        Some((controller, size)) if controller.uid == owner.uid => (controller, size),
        _ => return Err(no_controller(pod)),
    };

    if let Some(parent) = &controller.owner
        && let Some(deployment) = view
            .deployments
            .get(&ObjectKey::new(&controller.key.namespace, &parent.name))
        && deployment.meta.uid == parent.uid
    {
        controller = &deployment.meta;
        size = deployment.spec.replicas;
    }

    if controller.undecodable.is_some() {
        return Err(no_controller(pod));
    }
    Ok((&controller.uid, size))
}

fn no_controller(pod: &PodView) -> UnknownScale {
    UnknownScale::Failed(format!("found no controllers for pod {:?}", pod.meta.key.name))
}

/// The budget's conditions with the current `DisruptionAllowed`. Those of other controllers are kept.
fn conditions(
    budget: &Budget,
    is_allowed: bool,
    failure: Option<String>,
    now: Timestamp,
) -> Vec<BudgetCondition> {
    let reason = match failure {
        Some(_) => "SyncFailed",
        None if is_allowed => "SufficientPods",
        None => "InsufficientPods",
    };
    let mut new = BudgetCondition {
        type_: "DisruptionAllowed".to_string(),
        status: ConditionStatus::from(is_allowed).as_str().to_string(),
        observed_generation: budget.meta.generation,
        last_transition_time: Time(now),
        reason: reason.to_string(),
        message: printable(&failure.unwrap_or_default()).into_owned(),
    };

    let mut conditions = budget.status.conditions.clone();
    match conditions.iter_mut().find(|existing| existing.type_ == new.type_) {
        Some(existing) => {
            if existing.status == new.status {
                new.last_transition_time = existing.last_transition_time.clone();
            }
            *existing = new;
        }
        None => conditions.push(new),
    }

    conditions
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::kind::POD;
    use crate::simulation::Simulation;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Counts {
        disruptions_allowed: i32,
        current_healthy: i32,
        desired_healthy: i32,
        expected_pods: i32,
    }

    fn counts(cluster: &Simulation) -> Counts {
        Counts::deserialize(&cluster.get(Kind::PodDisruptionBudget, "b")["status"]).unwrap()
    }

    #[test]
    fn a_budget_follows_the_pods_of_its_controller() {
        let mut cluster = Simulation::new();
        let labels = json!({"app": "web"});
        let template = json!({
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        });
        let spec = json!({
            "replicas": 3,
            "selector": {"matchLabels": labels},
            "template": template,
        });

        cluster.create(
            Kind::ReplicaSet,
            json!({"metadata": {"name": "web"}, "spec": spec}),
        );

        let spec = json!({"selector": {"matchLabels": labels}, "minAvailable": 3});
        cluster.create(
            Kind::PodDisruptionBudget,
            json!({"metadata": {"name": "b"}, "spec": spec}),
        );
        cluster.run();

        let all_needed = Counts {
            disruptions_allowed: 0,
            current_healthy: 3,
            desired_healthy: 3,
            expected_pods: 3,
        };
        assert_eq!(counts(&cluster), all_needed);

        for (min_available, desired_healthy, disruptions_allowed) in [(json!(2), 2, 1), (json!("1%"), 1, 2)] {
            cluster.edit(Kind::PodDisruptionBudget.resource(), "b", |budget| {
                budget["spec"]["minAvailable"] = min_available
            });
            cluster.run();

            let expected = Counts {
                disruptions_allowed,
                desired_healthy,
                ..all_needed
            };
            assert_eq!(counts(&cluster), expected);
        }

        // Without the scale, the counts stay, but nothing may be evicted.
        cluster.delete(Kind::ReplicaSet.resource(), "web");
        cluster.run();
        assert_eq!(
            counts(&cluster),
            Counts {
                desired_healthy: 1,
                ..all_needed
            }
        );

        for name in cluster.pod_names() {
            cluster.edit(POD, &name, |pod| pod["metadata"]["ownerReferences"] = json!([]));
        }
        cluster.run();
        assert_eq!(counts(&cluster).expected_pods, 0);
        assert_eq!(cluster.events("UnmanagedPods").len(), 1);
    }
}
