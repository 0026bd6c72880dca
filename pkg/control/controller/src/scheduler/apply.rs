//! Writes the scheduler's decisions.

use k8s_openapi::api::core::v1::{Binding, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::Status;
use kube::{Api, Error};
use serde_json::json;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::WholeObject;
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::reference;
use svcnet_text::terminal::printable;

use super::volumes::Reservation;
use super::{Event, Plan};
use crate::requests::condition;

/// The reasons of kube-scheduler's Events.
const SCHEDULED: &str = "Scheduled";
const FAILED: &str = "FailedScheduling";

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), Error> {
    match plan {
        Plan::Reserve { reservations, .. } => reserve(&writer.client, &reservations).await?,
        Plan::Bind { pod, uid, node } => {
            if bind(&writer.client, &pod, &uid, &node).await? {
                let text = format!("Successfully assigned {}/{} to {node}", pod.namespace, pod.name);
                writer
                    .recorder
                    .normal(reference::<Pod>(&pod, &uid), SCHEDULED, text);
                writer.stored.push(Event::Bound { pod, uid, node });
            }
        }
        Plan::Report {
            pod,
            uid,
            generation,
            reason,
            message,
        } => {
            if let Err(error) =
                set_not_scheduled(&writer.client, &pod, &uid, generation, reason, &message).await
            {
                writer.stored.push(Event::ReportFailed(pod));
                return Err(error);
            }
            writer
                .recorder
                .warning(reference::<Pod>(&pod, uid), FAILED, message);
        }
    }
    Ok(())
}

/// Stops at the first object that has changed. The watch reports that change, and the pod is planned again.
async fn reserve(client: &kube::Client, reservations: &[Reservation]) -> Result<(), Error> {
    for reservation in reservations {
        let key = &reservation.key;
        let resource = reservation.kind.resource().into();
        let api: Api<WholeObject> = match key.namespace.as_str() {
            "" => Api::all_with(client.clone(), &resource),
            namespace => Api::namespaced_with(client.clone(), namespace, &resource),
        };

        let patch = Patch::Merge(reservation.conditional_patch());
        match api.patch(&key.name, &PatchParams::default(), &patch).await {
            Ok(_) => {}
            Err(Error::Api(status)) if matches!(status.code, 404 | 409) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Sets the condition that other programs, such as autoscalers, look for.
async fn set_not_scheduled(
    client: &kube::Client,
    pod: &ObjectKey,
    uid: &str,
    generation: Option<i64>,
    reason: &str,
    message: &str,
) -> Result<(), Error> {
    let mut condition = condition(
        "PodScheduled",
        ConditionStatus::False,
        Some(reason),
        Some(&printable(message)),
    );
    condition["observedGeneration"] = json!(generation);
    let patch = Patch::Strategic(json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}}));

    let pods: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace);
    match pods
        .patch_status(&pod.name, &PatchParams::default(), &patch)
        .await
    {
        // The pod was deleted, and possibly recreated.
        Err(Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        patched => patched.map(|_| ()),
    }
}

/// Returns whether this has bound the pod. If it was deleted or already bound, the watch will report that.
async fn bind(client: &kube::Client, pod: &ObjectKey, uid: &str, node: &str) -> Result<bool, Error> {
    let binding = Binding {
        metadata: ObjectMeta {
            name: Some(pod.name.clone()),
            namespace: Some(pod.namespace.clone()),
            uid: Some(uid.to_string()),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            api_version: Some("v1".to_string()),
            kind: Some("Node".to_string()),
            name: Some(node.to_string()),
            ..ObjectReference::default()
        },
    };

    let pods: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace);
    let bound: Result<Status, Error> = pods
        .create_subresource("binding", &pod.name, &PostParams::default(), &binding)
        .await;
    match bound {
        Err(Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(false),
        bound => bound.map(|_| true),
    }
}
