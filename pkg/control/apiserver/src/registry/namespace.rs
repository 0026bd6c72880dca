//! New objects need a namespace that exists and is not being deleted.

use serde_json::json;
use svcnet_api::ApiError;
use svcnet_api::registry::by_resource;
use svcnet_store::Key;

use super::{Registry, WriteRequest};
use crate::object;

/// Checks the namespace of a new object. The write is committed only if the namespace is still at the
/// returned revision.
pub(super) fn guard(registry: &Registry, request: &WriteRequest) -> Result<Vec<(Key, u64)>, ApiError> {
    let kind = by_resource("", "v1", "namespaces").filter(|_| !request.namespace.is_empty());
    let Some(kind) = kind else {
        return Ok(Vec::new());
    };
    let namespace = &request.namespace;
    let key = registry.key(kind, "", namespace);
    let Some(entry) = registry.store.get(&key) else {
        return Err(ApiError::not_found(kind, namespace));
    };
    if object::is_terminating(&object::parse(&entry)?) {
        let why =
            format!("unable to create new content in namespace {namespace} because it is being terminated");
        let mut error = ApiError::forbidden(request.kind, &request.name, &why);
        if let Some(details) = &mut error.details {
            details["causes"] = json!([{
                "reason": "NamespaceTerminating", "field": "metadata.namespace",
                "message": format!("namespace {namespace} is being terminated"),
            }]);
        }
        return Err(error);
    }
    Ok(vec![(key, entry.revision)])
}
