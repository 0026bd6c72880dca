//! Namespace lifecycle admission: new objects need a namespace that exists and is not terminating, and a
//! finalizer keeps a namespace until its objects are gone.

use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_store::Key;

use super::delete::contains_bytes;
use super::{Registry, WriteRequest};
use crate::object;

/// The namespace controller removes it once the namespace is empty.
const FINALIZER: &str = "kubernetes";

/// Adds the finalizer to those of a new Namespace. It is not a default: mutating webhooks neither see nor
/// remove it (`PrepareForCreate` in Kubernetes).
pub(super) fn add_finalizer(kind: &Kind, new: &mut Value) {
    if !kind.finalize {
        return;
    }

    let mut finalizers = new["spec"].list("finalizers").to_vec();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.into());
        new["spec"]["finalizers"] = finalizers.into();
    }
}

/// Checks the namespace of a new object. The write is committed only if the namespace is still at the
/// returned revision.
pub(super) fn guard(registry: &Registry, request: &WriteRequest) -> Result<Vec<(Key, u64)>, ApiError> {
    if request.namespace.is_empty() {
        return Ok(Vec::new());
    }
    let Some(kind) = by_resource("", "v1", "namespaces") else {
        return Ok(Vec::new());
    };

    let namespace = &request.namespace;
    let key = registry.key(kind, "", namespace);
    let Some(entry) = registry.store.get(&key) else {
        return Err(ApiError::not_found(kind, namespace));
    };

    // Few namespaces are being deleted: the others are not parsed.
    if contains_bytes(&entry.value, b"\"deletionTimestamp\"")
        && object::is_terminating(&object::parse(&entry)?)
    {
        let why =
            format!("unable to create new content in namespace {namespace} because it is being terminated");
        let mut error = ApiError::forbidden(request.kind, &request.name, &why);
        if let Some(details) = &mut error.details {
            details["causes"] = json!([{
                "reason": "NamespaceTerminating",
                "field": "metadata.namespace",
                "message": format!("namespace {namespace} is being terminated"),
            }]);
        }
        return Err(error);
    }

    Ok(vec![(key, entry.revision)])
}
