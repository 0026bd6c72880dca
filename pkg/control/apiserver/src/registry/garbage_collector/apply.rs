//! Applies a plan of the garbage collector, in the store or at an extension API server.

use http::Method;
use serde_json::{Value, json};
use svcnet_api::types::ObjectKey;
use svcnet_api::{ApiError, Kind, Reason};

use super::aggregated::AggregatedKind;
use super::index::{Id, Resource};
use super::plan::{MissingOwner, Operation, Plan};
use crate::object::{self, Verb, meta_text};
use crate::registry::{DeleteOptions, Registry, WriteRequest};

pub(super) async fn apply(registry: &Registry, id: &Id, plan: &Plan) -> Result<(), ApiError> {
    for owner in &plan.missing {
        if exists(registry, owner).await? {
            return Ok(());
        }
    }

    if matches!(plan.operation, Operation::Delete { .. }) {
        tracing::debug!(
            object.kind = id.resource.kind(),
            object.ns = id.key.namespace,
            object.name = id.key.name,
            "deleting a dependent object"
        );
    }

    match &id.resource {
        Resource::Stored(kind) => apply_stored(registry, kind, &id.key, &plan.operation).await,
        Resource::Aggregated(kind) => apply_aggregated(registry, kind, &id.key, &plan.operation).await,
    }
}

async fn exists(registry: &Registry, owner: &MissingOwner) -> Result<bool, ApiError> {
    let path = owner.kind.path(&owner.key);
    match owner
        .kind
        .backend
        .request(registry, Method::GET, &path, None)
        .await
    {
        Ok(object) if meta_text(&object, "uid").is_empty() => Err(ApiError::new(
            Reason::ServiceUnavailable,
            format!("the response for the owner {path} has no metadata.uid"),
        )),
        Ok(object) => Ok(meta_text(&object, "uid") == owner.uid),
        Err(error) if error.reason == Reason::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

async fn apply_stored(
    registry: &Registry,
    mut kind: &'static Kind,
    key: &ObjectKey,
    operation: &Operation,
) -> Result<(), ApiError> {
    // The storage version of a custom kind may have changed since the object was indexed.
    if kind.defined.is_some() {
        kind = registry.catalog.last_stored(&kind.resource()).unwrap_or(kind);
    }

    let Operation::Delete {
        uid,
        revision,
        propagation,
    } = operation
    else {
        let request = WriteRequest::internal(Verb::Patch, kind, &key.namespace, &key.name);
        return registry
            .modify(request, |old| Ok(apply_to_metadata(old.clone(), operation)))
            .await
            .map(drop);
    };

    let options = DeleteOptions {
        propagation: Some(*propagation),
        uid: uid.clone(),
        revision: revision.clone(),
        ..DeleteOptions::default()
    };

    let request = WriteRequest::internal(Verb::Delete, kind, &key.namespace, &key.name);
    registry.delete(request, &options).await.map(drop)
}

async fn apply_aggregated(
    registry: &Registry,
    kind: &AggregatedKind,
    key: &ObjectKey,
    operation: &Operation,
) -> Result<(), ApiError> {
    // The APIService may have changed since the object was queued.
    let Some(kind) = registry.aggregated.kind(&kind.group, &kind.kind) else {
        return Ok(());
    };

    let path = kind.path(key);
    if let Operation::Delete {
        uid,
        revision,
        propagation,
    } = operation
    {
        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "propagationPolicy": propagation,
            "preconditions": {"uid": uid, "resourceVersion": revision},
        });
        kind.backend
            .request(registry, Method::DELETE, &path, Some(options))
            .await?;
        return Ok(());
    }

    // A merge patch replaces whole lists, so it must apply to the revision that they were read from.
    let current = kind.backend.request(registry, Method::GET, &path, None).await?;
    let new = apply_to_metadata(json!({"metadata": current["metadata"]}), operation);
    let mut patch = json!({});
    for field in ["resourceVersion", "ownerReferences", "finalizers"] {
        patch["metadata"][field] = new["metadata"][field].clone();
    }

    kind.backend
        .request(registry, Method::PATCH, &path, Some(patch))
        .await?;
    Ok(())
}

/// The object without the references or the finalizer that an operation removes.
fn apply_to_metadata(mut object: Value, operation: &Operation) -> Value {
    let metadata = object::metadata(&mut object);
    match operation {
        Operation::RemoveOwners(uids) => {
            if let Some(owners) = metadata.get_mut("ownerReferences").and_then(Value::as_array_mut) {
                owners.retain(|owner| !uids.iter().any(|uid| owner["uid"] == uid.as_str()));
                if owners.is_empty() {
                    metadata.remove("ownerReferences");
                }
            }
        }
        Operation::RemoveFinalizer(finalizer) => {
            if let Some(finalizers) = metadata.get_mut("finalizers").and_then(Value::as_array_mut) {
                finalizers.retain(|name| name != finalizer);
            }
        }
        Operation::Delete { .. } => {}
    }
    object
}
