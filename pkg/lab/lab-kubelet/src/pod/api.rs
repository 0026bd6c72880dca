//! Writes to a Pod object. Each one carries the UID, so that it cannot affect a later pod with the same name.

use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::Request;
use serde::Serialize;
use serde_json::json;

use super::status_types::{CONDITION_ORDER, ConditionType, PodStatus};
use super::view::PodView;

#[derive(Serialize)]
struct StatusPatch<'a> {
    #[serde(flatten)]
    status: &'a PodStatus,
    #[serde(rename = "$setElementOrder/conditions")]
    condition_order: [ConditionKey; 5],
}

#[derive(Serialize)]
struct ConditionKey {
    #[serde(rename = "type")]
    type_: ConditionType,
}

fn pods(namespace: &str) -> Request {
    Request::new(format!("/api/v1/namespaces/{namespace}/pods"))
}

pub(super) async fn write_status(
    client: &kube::Client,
    view: &PodView,
    status: &PodStatus,
) -> Result<(), kube::Error> {
    let status = StatusPatch {
        status,
        condition_order: CONDITION_ORDER.map(|type_| ConditionKey { type_ }),
    };
    let patch = Patch::Strategic(json!({"metadata": {"uid": view.uid}, "status": status}));

    let request = pods(&view.key.namespace)
        .patch_subresource("status", &view.key.name, &PatchParams::default(), &patch)
        .map_err(kube::Error::BuildRequest)?;
    client.request_text(request).await.map(drop)
}

/// Deletes a Pod object without a grace period. Succeeds if it is already gone or was replaced.
pub async fn delete_pod(
    client: &kube::Client,
    namespace: &str,
    name: &str,
    uid: &str,
) -> Result<(), kube::Error> {
    let params = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some(uid.to_string()),
            resource_version: None,
        }),
        ..DeleteParams::default().grace_period(0)
    };

    let request = pods(namespace)
        .delete(name, &params)
        .map_err(kube::Error::BuildRequest)?;
    match client.request_text(request).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        result => result.map(drop),
    }
}
