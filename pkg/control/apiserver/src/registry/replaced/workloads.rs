//! Suspends the workloads of replaced components. A suspended workload desires no pods, so rollouts and
//! `helm --wait` complete.

use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind};

use super::component::{Component, is_default_ingress};
use super::{
    ANNOTATION_ORIGINAL, ANNOTATION_REPLACED, annotate, annotation, mark, release_field, replaced_by,
    set_entry, unmark,
};
use crate::object::{Verb, meta_text};
use crate::registry::{DeleteOptions, Registry, WriteRequest};

const JOB_TTL: &str = "ttlSecondsAfterFinished";
/// A suspended Job completes at once. Helm waits forever for a hook that is deleted before it has seen it.
const JOB_TTL_SECONDS_MIN: i64 = 60;

/// The kinds of workloads that can be suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    Deployment,
    DaemonSet,
    Job,
}

impl Workload {
    fn of(kind: &Kind) -> Option<Self> {
        match kind.plural {
            "deployments" => Some(Self::Deployment),
            "daemonsets" => Some(Self::DaemonSet),
            "jobs" => Some(Self::Job),
            _ => None,
        }
    }
}

/// Suspends a workload that would compete with a built-in component. Returns the warning for the client.
pub(super) fn admit(
    registry: &Registry,
    kind: &Kind,
    old: Option<&Value>,
    new: &mut Value,
) -> Option<String> {
    let active = Component::of_workload(new).filter(|component| component.is_built_in(registry));
    let was_suspended = old.is_some_and(|old| replaced_by(old).is_some());
    let Some(component) = active else {
        // The completions of a Job are immutable. A new object may be a copy of a suspended one.
        if replaced_by(new).is_some() && Workload::of(kind) != Some(Workload::Job) {
            restore(kind, new);
        }
        return None;
    };

    let built_in = component.built_in();
    let upstream = component.upstream();
    let alternative = component.alternative();
    if old.is_some() && !was_suspended {
        if Workload::of(kind) == Some(Workload::Job) {
            return None;
        }

        let name = kind.kind;
        return Some(format!(
            "{upstream} competes with {built_in}. To use only the latter, delete this {name}. {alternative}"
        ));
    }

    suspend(kind, old, new);
    mark(new, component);

    // The Service of any other installation has no endpoints.
    let hint = if component == Component::Ingress && !is_default_ingress(new) {
        " Ingresses of the class nginx are served by the Service ingress-nginx/ingress-nginx-controller. \
         A second installation runs if it has a --controller-class of its own."
    } else {
        ""
    };
    Some(format!(
        "{built_in} is active, so {upstream} runs no pods.{hint} {alternative}"
    ))
}

/// Whether a workload of the component exists that is not suspended.
pub(super) fn is_running(registry: &Registry, component: Component, namespace: Option<&str>) -> bool {
    ["deployments", "daemonsets"]
        .into_iter()
        .flat_map(|plural| registry.objects(by_resource("apps", "v1", plural), namespace))
        .any(|workload| replaced_by(&workload).is_none() && component.is_run_by(&workload))
}

/// Restores a marked object. A Job is deleted instead, so that applying its manifest runs it.
pub(super) async fn resume(registry: &Registry, kind: &'static Kind, stored: &Value) -> Result<(), ApiError> {
    let namespace = meta_text(stored, "namespace");
    let name = meta_text(stored, "name");

    if Workload::of(kind) == Some(Workload::Job) {
        if stored["spec"]["completions"] != 0 {
            return Ok(());
        }

        let options = DeleteOptions {
            uid: meta_text(stored, "uid").to_string(),
            ..DeleteOptions::default()
        };
        let request = WriteRequest::housekeeping(Verb::Delete, kind, namespace, name);
        return registry.delete(request, &options).await.map(drop);
    }

    let request = WriteRequest::housekeeping(Verb::Update, kind, namespace, name);
    registry
        .modify(request, |old| {
            let mut new = old.clone();
            restore(kind, &mut new);
            Ok(new)
        })
        .await?;
    Ok(())
}

fn suspend(kind: &Kind, old: Option<&Value>, new: &mut Value) {
    match Workload::of(kind) {
        Some(Workload::Deployment) => {
            // An update that omits the replicas inherits the stored zero, so the recorded original is kept.
            let replicas = match (new["spec"].number("replicas"), old) {
                (0, Some(old)) => annotation(old, ANNOTATION_ORIGINAL).to_string(),
                (replicas, _) => replicas.to_string(),
            };
            annotate(new, ANNOTATION_ORIGINAL, &replicas);
            new["spec"]["replicas"] = 0.into();
            release_field(new, &["spec", "replicas"]);
        }
        Some(Workload::DaemonSet) => {
            // No node has this label.
            let pod = &mut new["spec"]["template"]["spec"];
            set_entry(pod, "nodeSelector", ANNOTATION_REPLACED, "svcnet");
            release_field(new, &["spec", "template", "spec", "nodeSelector"]);
        }
        Some(Workload::Job) | None => {
            new["spec"]["completions"] = 0.into();
            release_field(new, &["spec", "completions"]);

            if new["spec"][JOB_TTL]
                .as_i64()
                .is_some_and(|seconds| seconds < JOB_TTL_SECONDS_MIN)
            {
                new["spec"][JOB_TTL] = JOB_TTL_SECONDS_MIN.into();
                release_field(new, &["spec", JOB_TTL]);
            }
        }
    }
}

fn restore(kind: &Kind, object: &mut Value) {
    if Workload::of(kind) == Some(Workload::Deployment)
        && object["spec"]["replicas"] == 0
        && let Ok(replicas) = annotation(object, ANNOTATION_ORIGINAL).parse::<u16>()
    {
        object["spec"]["replicas"] = replicas.into();
    }

    let selector = object.pointer_mut("/spec/template/spec/nodeSelector");
    if let Some(selector) = selector.and_then(Value::as_object_mut) {
        selector.remove(ANNOTATION_REPLACED);
    }
    unmark(object);
}
