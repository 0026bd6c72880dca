//! Requests that several controllers make.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::Request;
use serde_json::{Value, json};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_runtime::informer::Watched;
use svcnet_runtime::lenient;

/// A condition that has just changed. In a patch, a missing reason or message removes the current one.
pub(crate) fn condition(
    type_: &str,
    status: ConditionStatus,
    reason: Option<&str>,
    message: Option<&str>,
) -> Value {
    json!({
        "type": type_,
        "status": status.as_str(),
        "reason": reason,
        "message": message,
        "lastTransitionTime": Time(Timestamp::now()),
    })
}

/// The condition of a pod that a controller is about to delete.
pub(crate) fn disruption_target(reason: &str, message: &str, generation: Option<i64>) -> Value {
    let mut target = condition(
        "DisruptionTarget",
        ConditionStatus::True,
        Some(reason),
        Some(message),
    );
    target["observedGeneration"] = json!(generation);
    target
}

pub(crate) async fn patch_status<K: Watched>(
    api: &Api<K>,
    name: &str,
    patch: Value,
) -> Result<K, kube::Error> {
    send_patch(api, name, Some("status"), Patch::Strategic(patch)).await
}

/// Replaces lists as a whole, where [`patch_status`] merges their elements.
pub(crate) async fn merge_status<K: Watched>(
    api: &Api<K>,
    name: &str,
    patch: Value,
) -> Result<K, kube::Error> {
    send_patch(api, name, Some("status"), Patch::Merge(patch)).await
}

pub(crate) async fn merge<K: Watched>(api: &Api<K>, name: &str, patch: Value) -> Result<K, kube::Error> {
    send_patch(api, name, None, Patch::Merge(patch)).await
}

/// Merges the elements of lists such as `ownerReferences`, where [`merge`] replaces them.
pub(crate) async fn patch<K: Watched>(api: &Api<K>, name: &str, patch: Value) -> Result<K, kube::Error> {
    send_patch(api, name, None, Patch::Strategic(patch)).await
}

/// Decodes the response leniently, like the watch, because it includes the fields that other clients wrote.
async fn send_patch<K: Watched>(
    api: &Api<K>,
    name: &str,
    subresource: Option<&str>,
    patch: Patch<Value>,
) -> Result<K, kube::Error> {
    let collection = Request::new(api.resource_url());
    let params = PatchParams::default();
    let request = match subresource {
        Some(subresource) => collection.patch_subresource(subresource, name, &params, &patch),
        None => collection.patch(name, &params, &patch),
    };

    lenient::request(&api.clone().into_client(), request).await
}

/// Deletes this object, but not another one with the same name. Succeeds if it is already deleted.
pub(crate) async fn delete<K: Watched>(
    api: &Api<K>,
    name: &str,
    uid: &str,
    params: DeleteParams,
) -> Result<(), kube::Error> {
    let params = params.preconditions(Preconditions {
        uid: Some(uid.to_string()),
        resource_version: None,
    });
    ignore_not_found(api.delete(name, &params).await)
}

/// Ignores a NotFound error.
pub(crate) fn ignore_not_found<T>(response: Result<T, kube::Error>) -> Result<(), kube::Error> {
    match response {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        response => response.map(drop),
    }
}

/// Ignores the refusal to create an object in a namespace that is being deleted.
pub(crate) fn ignore_terminating_namespace(response: Result<(), kube::Error>) -> Result<(), kube::Error> {
    if let Err(kube::Error::Api(status)) = &response
        && let Some(details) = &status.details
        && details
            .causes
            .iter()
            .any(|cause| cause.reason == "NamespaceTerminating")
    {
        return Ok(());
    }
    response
}
