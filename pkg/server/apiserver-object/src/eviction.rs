//! Decides whether PodDisruptionBudgets allow the eviction of a pod. A controller maintains their status.

use serde_json::{Value, json};
use svcnet_api::selector::LabelSelector;
use svcnet_api::{ApiError, Fields as _, Reason};

use super::{meta_text, metadata, now, text};

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// No budget counts the pod.
    Allowed,
    /// The eviction consumes one of the disruptions that this budget allows.
    Consumes(String),
}

/// # Errors
/// 429 while a budget forbids the eviction, 500 if several budgets select the pod.
pub fn decide(pod: &Value, budgets: impl Iterator<Item = Value>) -> Result<Decision, ApiError> {
    let is_not_running = matches!(text(pod, "/status/phase"), "Succeeded" | "Failed" | "Pending");
    if is_not_running || super::is_terminating(pod) {
        return Ok(Decision::Allowed);
    }

    let mut matching = budgets.filter(|budget| selects(budget, pod));
    let Some(budget) = matching.next() else {
        return Ok(Decision::Allowed);
    };
    if matching.next().is_some() {
        return Err(ApiError::internal(
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not \
             support.",
        ));
    }

    if !is_ready(pod) && may_evict_unready(&budget) {
        return Ok(Decision::Allowed);
    }

    consume_disruption(&budget, pod)?;
    Ok(Decision::Consumes(meta_text(&budget, "name").to_string()))
}

fn selects(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    !selector.is_null()
        && LabelSelector::from_json(selector).is_ok_and(|selector| selector.matches_object(pod))
}

fn is_ready(pod: &Value) -> bool {
    pod["status"]
        .list("conditions")
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Whether unready pods can be evicted without being counted: always, or while enough others are ready.
fn may_evict_unready(budget: &Value) -> bool {
    let healthy = budget["status"].number("currentHealthy");
    let desired = budget["status"].number("desiredHealthy");
    text(budget, "/spec/unhealthyPodEvictionPolicy") == "AlwaysAllow" || (desired > 0 && healthy >= desired)
}

/// The budget with one fewer allowed disruption.
pub fn consume_disruption(budget: &Value, pod: &Value) -> Result<Value, ApiError> {
    let name = meta_text(budget, "name");
    let status = &budget["status"];
    if status.number("observedGeneration") < budget["metadata"].number("generation") {
        let cause = format!("The disruption budget {name} is still being processed by the server.");
        return Err(budget_violation(cause));
    }

    let allowed = status.number("disruptionsAllowed");
    if allowed <= 0 {
        // The counts are meaningless after a failed sync.
        let failed = status.list("conditions").iter().find(|condition| {
            condition["type"] == "DisruptionAllowed" && condition["reason"] == "SyncFailed"
        });
        if let Some(failed) = failed {
            return Err(budget_violation(format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: \
                 {}",
                text(failed, "/message")
            )));
        }

        let desired = status.number("desiredHealthy");
        let healthy = status.number("currentHealthy");
        return Err(budget_violation(format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
        )));
    }

    let mut new = budget.clone();
    new["status"]["disruptionsAllowed"] = (allowed - 1).into();

    // The controller counts the pod as disrupted until it observes the deletion.
    if !new["status"]["disruptedPods"].is_object() {
        new["status"]["disruptedPods"] = json!({});
    }
    new["status"]["disruptedPods"][meta_text(pod, "name")] = now().into();

    // Drop the precondition: the write is checked against the budget's current allowance instead.
    metadata(&mut new).remove("resourceVersion");
    Ok(new)
}

fn budget_violation(cause: String) -> ApiError {
    const MESSAGE: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
    let mut error = ApiError::new(Reason::TooManyRequests, MESSAGE);
    error.details = Some(json!({"causes": [{"reason": "DisruptionBudget", "message": cause}]}));
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(ready: &str) -> Value {
        json!({
            "metadata": {"name": "p", "labels": {"app": "a"}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]},
        })
    }

    fn budget(selector: Value, allowed: i64) -> Value {
        json!({
            "metadata": {"name": "b", "generation": 1},
            "spec": {"selector": selector},
            "status": {
                "observedGeneration": 1,
                "disruptionsAllowed": allowed,
                "desiredHealthy": 2,
                "currentHealthy": 1,
            },
        })
    }

    fn decision(pod: &Value, budgets: &[Value]) -> Result<Decision, ApiError> {
        decide(pod, budgets.iter().cloned())
    }

    fn violation(cause: &str) -> ApiError {
        let message = "Cannot evict pod as it would violate the pod's disruption budget.";
        ApiError {
            details: Some(json!({"causes": [{"reason": "DisruptionBudget", "message": cause}]})),
            ..ApiError::new(Reason::TooManyRequests, message)
        }
    }

    #[test]
    fn a_budget_allows_so_many_evictions() {
        let select_all = json!({});
        let select_other = json!({"matchLabels": {"app": "b"}});
        let exhausted = "The disruption budget b needs 2 healthy pods and has 1 currently";
        let pod = pod("True");

        assert_eq!(decision(&pod, &[]), Ok(Decision::Allowed));
        assert_eq!(
            decision(&pod, &[budget(select_other, 0), budget(Value::Null, 0)]),
            Ok(Decision::Allowed)
        );
        assert_eq!(
            decision(&pod, &[budget(select_all.clone(), 1)]),
            Ok(Decision::Consumes("b".to_string()))
        );
        assert_eq!(
            decision(&pod, &[budget(select_all.clone(), 0)]),
            Err(violation(exhausted))
        );

        let overlapping = [budget(select_all.clone(), 1), budget(select_all.clone(), 1)];
        assert!(decision(&pod, &overlapping).is_err());

        let mut changed = budget(select_all, 1);
        changed["metadata"]["generation"] = json!(2);
        let cause = "The disruption budget b is still being processed by the server.";
        assert_eq!(decision(&pod, &[changed]), Err(violation(cause)));
    }

    #[test]
    fn pods_that_do_not_serve_are_not_counted() {
        let mut unready = budget(json!({}), 0);
        assert!(decision(&pod("False"), &[unready.clone()]).is_err());

        unready["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        assert_eq!(decision(&pod("False"), &[unready]), Ok(Decision::Allowed));

        let mut succeeded = pod("False");
        succeeded["status"]["phase"] = json!("Succeeded");
        assert_eq!(
            decision(&succeeded, &[budget(json!({}), 0)]),
            Ok(Decision::Allowed)
        );
    }
}
