//! HorizontalPodAutoscalers: keep the size of a workload between its limits, as kube-controller-manager does
//! where no metrics are available (pkg/controller/podautoscaler).

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use svcnet_model::types::ObjectKey;

use crate::kind::Kind;
use crate::object::autoscaler::{Autoscaler, Status, Target};
use crate::object::meta::Meta;
use crate::object::status::{self, Condition, difference};
use crate::operation::{Operation, Outcome};
use crate::scale::{self, Scale};
use crate::view::View;

/// The minimum time between rescales (`--horizontal-pod-autoscaler-sync-period`). It limits the rate of
/// writes if another controller undoes each rescale.
const RESCALE_INTERVAL: SignedDuration = SignedDuration::from_secs(15);
const NO_METRICS: &str =
    "svcnet does not scale by metrics: the number of pods stays between minReplicas and maxReplicas";

/// The object that an autoscaler resizes.
enum Workload<'a> {
    Watched(Kind, &'a Meta),
    /// The workload is only known through its `scale` subresource.
    Custom(&'a scale::Target, &'a Scale),
}

impl Workload<'_> {
    fn resize(&self, replicas: i32) -> Operation {
        match *self {
            Self::Watched(kind, meta) => {
                Operation::patch(kind.resource(), meta, json!({"spec": {"replicas": replicas}}))
            }
            Self::Custom(target, scale) => Operation::Scale(
                target.clone(),
                Scale {
                    replicas,
                    ..scale.clone()
                },
            ),
        }
    }
}

pub(crate) fn plan(view: &View, autoscaler: &Autoscaler, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    if view.is_autoscaler_disabled {
        return outcome;
    }

    let reference = &autoscaler.spec.scale_target_ref;
    if let Some(kind) = scalable_kind(reference) {
        let key = ObjectKey::new(&autoscaler.meta.key.namespace, &reference.name);
        match view.scale_of(kind, &key) {
            Some((meta, _)) if meta.undecodable.is_some() => {}
            Some((meta, size)) => {
                enforce_limits(autoscaler, size, Workload::Watched(kind, meta), now, &mut outcome)
            }
            None => {
                let reason = format!("{} {:?} not found", reference.kind, reference.name);
                report_unknown_scale(autoscaler, &reason, now, &mut outcome);
            }
        }
        return outcome;
    }

    let target = scale::Target {
        namespace: autoscaler.meta.key.namespace.clone(),
        api_version: reference.api_version.clone(),
        kind: reference.kind.clone(),
        name: reference.name.clone(),
    };

    match view.scales.get(&target) {
        Some(Ok(scale)) => {
            let workload = Workload::Custom(&target, scale);
            enforce_limits(autoscaler, scale.replicas, workload, now, &mut outcome);
        }
        Some(Err(reason)) => report_unknown_scale(autoscaler, &reason.to_string(), now, &mut outcome),
        None => {}
    }

    outcome.scales.insert(target);
    outcome
}

fn report_unknown_scale(autoscaler: &Autoscaler, reason: &str, now: Timestamp, outcome: &mut Outcome) {
    let message = format!("the HPA controller was unable to get the target's current scale: {reason}");
    let mut status = autoscaler.status.clone();
    let condition = Condition::new("AbleToScale", false, "FailedGetScale", message, now);
    status::set(&mut status.conditions, condition);
    update_status(autoscaler, &status, outcome);
}

fn enforce_limits(
    autoscaler: &Autoscaler,
    size: i32,
    workload: Workload<'_>,
    now: Timestamp,
    outcome: &mut Outcome,
) {
    let spec = &autoscaler.spec;

    let (desired, reason) = match size {
        // A user has scaled the workload to zero, which disables autoscaling.
        0 => (0, None),
        size if size > spec.max_replicas => (spec.max_replicas, Some("above Spec.MaxReplicas")),
        size if size < spec.min_replicas => (spec.min_replicas, Some("below Spec.MinReplicas")),
        size => (size, None),
    };

    let mut status = Status {
        current_replicas: size,
        desired_replicas: desired,
        ..autoscaler.status.clone()
    };

    let last = status.last_scale_time.as_ref().filter(|last| last.0 <= now);
    let earliest = last.and_then(|last| last.0.checked_add(RESCALE_INTERVAL).ok());
    if let Some(reason) = reason {
        if let Some(earliest) = earliest
            && earliest > now
        {
            outcome.requeue_at(earliest);
        } else {
            outcome.add(workload.resize(desired));
            let message = format!("New size: {desired}; reason: Current number of replicas {reason}");
            outcome.add(Operation::normal("SuccessfulRescale", message));
            status.last_scale_time = Some(Time(now));
        }
    }

    let condition = Condition::new("ScalingActive", false, "NoMetrics", NO_METRICS, now);
    status::set(&mut status.conditions, condition);

    let message = "the HPA controller was able to get the target's current scale";
    let condition = Condition::new("AbleToScale", true, "SucceededGetScale", message, now);
    status::set(&mut status.conditions, condition);
    update_status(autoscaler, &status, outcome);
}

fn update_status(autoscaler: &Autoscaler, status: &Status, outcome: &mut Outcome) {
    if let Some(patch) = difference(&autoscaler.status, status) {
        outcome.add(Operation::status(
            Kind::HorizontalPodAutoscaler,
            &autoscaler.meta,
            patch,
        ));
    }
}

/// The kind of a target that the controllers watch.
fn scalable_kind(target: &Target) -> Option<Kind> {
    Kind::from_reference(&target.api_version, &target.kind).filter(|kind| kind.is_scalable())
}

#[cfg(test)]
mod tests {
    use crate::simulation::Simulation;

    use super::*;

    fn size(cluster: &Simulation) -> Option<i64> {
        cluster.get(Kind::Deployment, "web")["spec"]["replicas"].as_i64()
    }

    #[test]
    fn a_missing_target_is_reported_until_it_exists() {
        let kind = Kind::HorizontalPodAutoscaler;
        let mut cluster = Simulation::new();
        let target = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web"});
        cluster.create(
            kind,
            json!({"metadata": {"name": "web"}, "spec": {"scaleTargetRef": target}}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get(kind, "web")["status"]["conditions"][0]["reason"],
            "FailedGetScale"
        );

        cluster.create(
            Kind::ReplicaSet,
            json!({"metadata": {"name": "web"}, "spec": {"replicas": 0}}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get(kind, "web")["status"]["conditions"][1]["reason"],
            "SucceededGetScale"
        );
    }

    #[test]
    fn the_size_of_a_workload_stays_between_the_limits() {
        let mut cluster = Simulation::new();
        let template = json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        });
        let selector = json!({"matchLabels": {"app": "web"}});
        let spec = json!({"replicas": 1, "selector": selector, "template": template});
        cluster.create(
            Kind::Deployment,
            json!({"metadata": {"name": "web"}, "spec": spec}),
        );

        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let spec = json!({"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 3});
        cluster.create(
            Kind::HorizontalPodAutoscaler,
            json!({"metadata": {"name": "web"}, "spec": spec}),
        );

        cluster.settle();
        assert_eq!(size(&cluster), Some(2));
        assert_eq!(
            cluster.get(Kind::HorizontalPodAutoscaler, "web")["status"]["currentReplicas"],
            2
        );

        for (replicas, expected) in [(9, 3), (3, 3), (0, 0)] {
            cluster.advance_clock(15);
            cluster.edit(Kind::Deployment.resource(), "web", |web| {
                web["spec"]["replicas"] = json!(replicas)
            });
            cluster.settle();
            assert_eq!(size(&cluster), Some(expected), "{replicas}");
        }

        cluster.controller.view.is_autoscaler_disabled = true;
        cluster.advance_clock(15);
        cluster.edit(Kind::Deployment.resource(), "web", |web| {
            web["spec"]["replicas"] = json!(5)
        });
        cluster.settle();
        assert_eq!(size(&cluster), Some(5));
        cluster.controller.view.is_autoscaler_disabled = false;

        // A custom kind with the same name is not the built-in one.
        cluster.edit(Kind::HorizontalPodAutoscaler.resource(), "web", |autoscaler| {
            autoscaler["spec"]["scaleTargetRef"]["apiVersion"] = json!("example.org/v1")
        });
        cluster.advance_clock(15);
        cluster.edit(Kind::Deployment.resource(), "web", |web| {
            web["spec"]["replicas"] = json!(9)
        });
        cluster.settle();
        assert_eq!(size(&cluster), Some(9));
        assert_eq!(
            cluster.get(Kind::HorizontalPodAutoscaler, "web")["status"]["conditions"][1]["reason"],
            "FailedGetScale"
        );
    }
}
