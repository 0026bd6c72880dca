//! Applies plans.

mod attachments;
mod claims;

use futures::future::join_all;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::api::{ApiResource, DeleteParams, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use serde_json::Value;
use svcnet_model::meta;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::reference;
use svcnet_runtime::{ResourceName, WholeObject, lenient};

use crate::kind::{Key, Kind, POD, api_version};
use crate::operation::{Operation, Plan, PodRef};
use crate::scale::{self, error_message};
use crate::view::{Event, WriteKind};

/// Maximum concurrent requests for one object. Batches start at 1 and grow while they succeed (slow start),
/// so that few requests hit a quota or an admission denial.
const PARALLEL_MAX: usize = 32;

pub(crate) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    match apply_in_order(plan, writer).await {
        // The owner is about to be deleted too, so there is nothing to retry or to report.
        Err(error) if is_namespace_terminating(&error) => Ok(()),
        result => result,
    }
}

fn is_namespace_terminating(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else {
        return false;
    };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
}

async fn apply_in_order(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let owner_ref = object_reference(&plan.key, &plan.uid);
    if plan.operations.iter().any(needs_live_owner)
        && let Some(newer) = owner_deletion(&plan, &writer.client).await?
    {
        writer.stored.push(newer);
        return Ok(());
    }

    let mut parallel = 1;
    let mut rest = plan.operations.as_slice();
    while let Some(first) = rest.first() {
        // This is the length of the run of similar operations, including the first one.
        let run_length = 1 + rest
            .iter()
            .skip(1)
            .take(PARALLEL_MAX)
            .take_while(|next| is_same_batch(first, next))
            .count();
        let (batch, later) = rest.split_at(run_length.min(parallel));
        rest = later;

        // Slow start begins again for each run of similar requests.
        parallel = if batch.len() < run_length {
            (parallel * 2).min(PARALLEL_MAX)
        } else {
            1
        };

        match first {
            Operation::Attachment { id, node, step } => attachments::apply(id, node, step, writer).await?,
            Operation::CreateEphemeralClaim { pod, volume, owner } => {
                claims::create_ephemeral(pod, volume, owner, writer).await?;
            }
            Operation::UnprotectClaims { namespace, claims } => {
                claims::unprotect(namespace, claims, writer).await?
            }
            Operation::VerifyClaimDeleted { key, uid } => {
                if let Some(existing) = claims::find(&writer.client, key, uid).await? {
                    writer.stored.push(existing);
                    return Ok(());
                }
            }
            _ => apply_batch(batch, &plan.key, &owner_ref, writer).await?,
        }
    }

    writer.stored.push(Event::CreateFailure(plan.key, None));
    Ok(())
}

/// Performs operations concurrently, and returns the last error.
async fn apply_batch(
    batch: &[Operation],
    owner: &Key,
    owner_ref: &ObjectReference,
    writer: &mut Writer<Event>,
) -> Result<(), kube::Error> {
    let responses = join_all(batch.iter().map(|operation| execute(&writer.client, operation))).await;

    let mut result = Ok(());
    for (operation, response) in batch.iter().zip(responses) {
        match response {
            Ok(stored) => {
                report(operation, stored.as_ref(), owner_ref, writer);
                if let Some(stored) = stored {
                    writer.stored.push(stored);
                }
            }
            Err(error) => {
                report_failure(operation, &error, owner, owner_ref, writer);
                result = Err(error);
            }
        }
    }
    result
}

/// The watches may report that the garbage collector has deleted a dependent before they report the deletion
/// of its owner. A replacement pod would be deleted right after its creation.
fn needs_live_owner(operation: &Operation) -> bool {
    match operation {
        Operation::VerifyOwner => true,
        Operation::Create { resource, .. } => *resource == POD || *resource == Kind::ReplicaSet.resource(),
        _ => false,
    }
}

/// Reads the owner again, and returns an event if it is deleted or terminating.
async fn owner_deletion(plan: &Plan, client: &kube::Client) -> Result<Option<Event>, kube::Error> {
    let resource = plan.key.kind.resource();
    match get(client, resource, &plan.key.object).await? {
        Some(object) if meta::uid(&object) == plan.uid => {
            if !meta::is_terminating(&object) {
                return Ok(None);
            }
            decode(resource, &object.to_string()).map(Some)
        }
        _ => Ok(Some(Event::Deleted(
            resource,
            plan.key.object.clone(),
            plan.uid.clone(),
        ))),
    }
}

/// Reads the current state of an object. Returns `None` if it does not exist.
async fn get(
    client: &kube::Client,
    resource: ResourceName,
    key: &ObjectKey,
) -> Result<Option<Value>, kube::Error> {
    let request = collection(resource, &key.namespace)
        .get(&key.name, &GetParams::default())
        .map_err(kube::Error::BuildRequest)?;

    match client.request::<Value>(request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        object => object.map(Some),
    }
}

fn is_same_batch(a: &Operation, b: &Operation) -> bool {
    match (a, b) {
        (Operation::Create { resource: a, .. }, Operation::Create { resource: b, .. })
        | (Operation::Delete { resource: a, .. }, Operation::Delete { resource: b, .. })
        | (Operation::Patch { resource: a, .. }, Operation::Patch { resource: b, .. }) => a == b,
        _ => false,
    }
}

/// Performs one operation, and returns what the server stored.
async fn execute(client: &kube::Client, operation: &Operation) -> Result<Option<Event>, kube::Error> {
    match operation {
        Operation::Create { resource, object, .. } => create(client, *resource, object.clone()).await,
        Operation::Patch {
            resource,
            key,
            is_status,
            patch,
        } => {
            let collection = collection(*resource, &key.namespace);
            let params = PatchParams::default();
            let request = if *is_status && *resource == POD {
                collection.patch_subresource("status", &key.name, &params, &Patch::Strategic(patch))
            } else if *is_status {
                collection.patch_subresource("status", &key.name, &params, &Patch::Merge(patch))
            } else {
                collection.patch(&key.name, &params, &Patch::Strategic(patch))
            };
            ignore_not_found(send(client, *resource, request).await)
        }
        Operation::Delete {
            resource, key, uid, ..
        } => {
            let params = DeleteParams::background().preconditions(Preconditions {
                uid: Some(uid.clone()),
                resource_version: None,
            });
            delete(client, *resource, key, uid, &params).await.map(Some)
        }
        Operation::DeleteExpiredJob { key, uid, revision } => {
            let params = DeleteParams::foreground().preconditions(Preconditions {
                uid: Some(uid.clone()),
                resource_version: Some(revision.clone()),
            });
            delete(client, Kind::Job.resource(), key, uid, &params)
                .await
                .map(Some)
        }
        Operation::Scale(target, desired) => {
            let stored = scale::write(client, target, desired).await?;
            Ok(Some(Event::Scale(target.clone(), Ok(stored))))
        }
        // These write nothing: `apply` verifies the owner first, and `report` records Events.
        Operation::VerifyOwner | Operation::Event { .. } | Operation::PodWarning { .. } => Ok(None),
        // These take several requests, so `apply` performs them outside of batches.
        Operation::Attachment { .. }
        | Operation::CreateEphemeralClaim { .. }
        | Operation::UnprotectClaims { .. }
        | Operation::VerifyClaimDeleted { .. } => Ok(None),
    }
}

async fn delete(
    client: &kube::Client,
    resource: ResourceName,
    key: &ObjectKey,
    uid: &str,
    params: &DeleteParams,
) -> Result<Event, kube::Error> {
    let request = collection(resource, &key.namespace)
        .delete(&key.name, params)
        .map_err(kube::Error::BuildRequest)?;

    // While the object is terminating, the response contains it with its deletion timestamp.
    let deleted = Event::Deleted(resource, key.clone(), uid.to_string());
    match client.request::<Value>(request).await {
        Ok(response) if meta::is_terminating(&response) => decode(resource, &response.to_string()),
        Ok(_) => Ok(deleted),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(deleted),
        Err(error) => Err(error),
    }
}

/// Creates an object, or reads the existing one with its name.
async fn create(
    client: &kube::Client,
    resource: ResourceName,
    mut object: Value,
) -> Result<Option<Event>, kube::Error> {
    if let Some(fields) = object.as_object_mut() {
        fields.insert("apiVersion".to_string(), api_version(resource).into());
        fields.insert("kind".to_string(), resource.kind.into());
    }
    let body = serde_json::to_vec(&object).map_err(kube::Error::SerdeError)?;

    let collection = collection(resource, meta::namespace(&object));
    let request = collection.create(&PostParams::default(), body);
    match send(client, resource, request).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => {
            let request = collection.get(meta::name(&object), &GetParams::default());
            ignore_not_found(send(client, resource, request).await)
        }
        created => created.map(|created| Some(created.into_created())),
    }
}

async fn send(
    client: &kube::Client,
    resource: ResourceName,
    request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<Event, kube::Error> {
    let request = request.map_err(kube::Error::BuildRequest)?;
    let response = client.request_text(request).await?;
    decode(resource, &response)
}

fn decode(resource: ResourceName, json: &str) -> Result<Event, kube::Error> {
    let event = if let Some(kind) = Kind::from_name(resource.kind) {
        let object: WholeObject = lenient::from_str(json).map_err(kube::Error::SerdeError)?;
        Event::Stored(kind, Box::new(object), WriteKind::Update)
    } else {
        let pod: Pod = lenient::from_str(json).map_err(kube::Error::SerdeError)?;
        Event::StoredPod(Box::new(pod), WriteKind::Update)
    };
    Ok(event)
}

fn ignore_not_found(response: Result<Event, kube::Error>) -> Result<Option<Event>, kube::Error> {
    match response {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        response => response.map(Some),
    }
}

fn collection(resource: ResourceName, namespace: &str) -> Request {
    let namespace = if namespace.is_empty() {
        None
    } else {
        Some(namespace)
    };
    Request::new(WholeObject::url_path(&ApiResource::from(resource), namespace))
}

fn report(
    operation: &Operation,
    stored: Option<&Event>,
    owner_ref: &ObjectReference,
    writer: &Writer<Event>,
) {
    let recorder = &writer.recorder;
    match operation {
        Operation::Create {
            event: Some(event), ..
        } => {
            if let Some(name) = stored.and_then(Event::name) {
                recorder.normal(owner_ref.clone(), "SuccessfulCreate", format!("{event}{name}"));
            }
        }
        Operation::Delete {
            event: Some(event),
            key,
            ..
        } => {
            recorder.normal(
                owner_ref.clone(),
                "SuccessfulDelete",
                format!("{event}{}", key.name),
            );
        }
        Operation::Event {
            is_warning: true,
            reason,
            message,
        } => {
            recorder.warning(owner_ref.clone(), reason, message.clone());
        }
        Operation::Event { reason, message, .. } => {
            recorder.normal(owner_ref.clone(), reason, message.clone())
        }
        Operation::PodWarning { pod, reason, message } => {
            recorder.warning(pod_reference(pod), reason, message.clone());
        }
        _ => {}
    }
}

fn report_failure(
    operation: &Operation,
    error: &kube::Error,
    owner: &Key,
    owner_ref: &ObjectReference,
    writer: &mut Writer<Event>,
) {
    let message = error_message(error);
    let is_conflict = matches!(error, kube::Error::Api(status) if status.code == 409);
    match operation {
        Operation::Create { resource, .. } if !is_namespace_terminating(error) => {
            let text = format!("Error creating: {message}");
            writer.recorder.warning(owner_ref.clone(), "FailedCreate", text);
            if *resource == POD || *resource == Kind::ReplicaSet.resource() {
                writer
                    .stored
                    .push(Event::CreateFailure(owner.clone(), Some(message)));
            }
        }
        // A conflict means that the object was already replaced.
        Operation::Delete { .. } if !is_conflict => {
            let text = format!("Error deleting: {message}");
            writer.recorder.warning(owner_ref.clone(), "FailedDelete", text);
        }
        _ => {}
    }

    let blocks_deletions = match operation {
        Operation::Create { .. } => false,
        Operation::Delete { .. } => true,
        // Patches precede the deletions. The next plan resolves a conflict.
        _ => !is_conflict,
    };
    if blocks_deletions && owner.kind == Kind::ReplicaSet {
        writer.stored.push(Event::DeletionsBlocked(owner.clone()));
    }
}

fn pod_reference(pod: &PodRef) -> ObjectReference {
    reference::<Pod>(&pod.key, pod.uid.as_str())
}

fn object_reference(key: &Key, uid: &str) -> ObjectReference {
    let resource = key.kind.resource();
    let ObjectKey { namespace, name } = key.object.clone();
    ObjectReference {
        api_version: Some(api_version(resource)),
        kind: Some(resource.kind.to_string()),
        namespace: if namespace.is_empty() {
            None
        } else {
            Some(namespace)
        },
        name: Some(name),
        uid: Some(uid.to_string()),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::Method;
    use kube::client::Body;
    use serde_json::json;
    use svcnet_runtime::events::Recorder;

    use super::*;

    /// Applies the creation of a pod while the API has this owner. Returns the methods of the requests.
    async fn create_pod(owner: Option<Value>) -> Vec<Method> {
        let (sender, requests) = std::sync::mpsc::channel();
        let server = tower::service_fn(move |request: http::Request<Body>| {
            sender.send(request.method().clone()).unwrap();

            let missing = json!({"kind": "Status", "status": "Failure", "code": 404});
            let code = if owner.is_some() { 200 } else { 404 };
            let body = Body::from(owner.clone().unwrap_or(missing).to_string().into_bytes());
            let response = http::Response::builder().status(code).body(body).unwrap();
            std::future::ready(Ok::<_, Infallible>(response))
        });

        let (recorder, _notices) = Recorder::new("test");
        let mut writer = Writer {
            client: kube::Client::new(server, "default"),
            recorder,
            stored: Vec::new(),
        };
        let plan = Plan {
            key: Key {
                kind: Kind::ReplicaSet,
                object: ObjectKey::new("default", "web"),
            },
            uid: "1".to_string(),
            operations: vec![Operation::create_pod(
                json!({"metadata": {"namespace": "default"}}),
            )],
        };

        apply(plan, &mut writer).await.unwrap();
        requests.try_iter().collect()
    }

    #[tokio::test]
    async fn pods_are_created_only_for_an_owner_that_still_exists() {
        let live = json!({"metadata": {"uid": "1"}});
        assert_eq!(create_pod(Some(live)).await, [Method::GET, Method::POST]);

        let recreated = json!({"metadata": {"uid": "2"}});
        let terminating = json!({"metadata": {"uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        for owner in [None, Some(recreated), Some(terminating)] {
            assert_eq!(create_pod(owner).await, [Method::GET]);
        }
    }
}
