//! Prepares updates: which fields a client may change, and which keep their stored values.

use serde_json::{Map, Value};
use svcnet_api::{ApiError, FieldError, FieldPath};

use super::WriteRequest;
use super::attempt::Stored;
use super::commit::MODIFIED;
use super::delete::DeleteOptions;
use crate::object::{self, Subresource};

/// Sets the object's namespace to that of the URL. It is cleared for cluster-scoped objects, on which many
/// charts set one.
pub(crate) fn set_namespace(request: &WriteRequest, new: &mut Value) -> Result<(), ApiError> {
    let given = object::meta_text(new, "namespace");
    if !given.is_empty() && !request.namespace.is_empty() && given != request.namespace {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }

    let metadata = object::metadata(new);
    if request.namespace.is_empty() {
        metadata.remove("namespace");
    } else {
        metadata.insert("namespace".to_string(), request.namespace.as_str().into());
    }
    Ok(())
}

pub(super) fn name_mismatch(object: &str, url: &str) -> ApiError {
    ApiError::bad_request(format!(
        "the name of the object ({object}) does not match the name on the URL ({url})"
    ))
}

/// The object to store: `desired`, with the stored values of all fields that a client cannot change (through
/// this subresource).
pub(super) fn prepare(
    request: &WriteRequest,
    stored: &Stored,
    mut desired: Value,
) -> Result<Value, ApiError> {
    let old = &stored.object;
    set_namespace(request, &mut desired)?;

    let name = object::meta_text(&desired, "name");
    if !name.is_empty() && name != request.name {
        return Err(name_mismatch(name, &request.name));
    }

    let revision = object::meta_text(&desired, "resourceVersion");
    // As in Kubernetes, "0" is the same as no revision.
    if !matches!(revision, "" | "0") && revision != stored.entry.revision.to_string() {
        return Err(ApiError::conflict(request.kind, &request.name, MODIFIED));
    }

    let uid = object::meta_text(&desired, "uid");
    let old_uid = object::meta_text(old, "uid");
    if !uid.is_empty() && uid != old_uid {
        return Err(uid_conflict(request, uid, old_uid));
    }

    let metadata = object::metadata(&mut desired);
    for field in [
        "name",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "generateName",
        "resourceVersion",
        "selfLink",
    ] {
        set(metadata, field, old["metadata"].get(field));
    }

    if request.subresource.is_none() && request.kind.is_pod() {
        check_ephemeral_containers(old, &desired)
            .map_err(|error| ApiError::invalid(request.kind, &request.name, &[error]))?;
    }

    let mut new = merge(request, old, desired);
    for field in ["apiVersion", "kind"] {
        new[field] = old[field].clone();
    }
    Ok(new)
}

/// The stored object with those parts of `desired` that the subresource writes.
fn merge(request: &WriteRequest, old: &Value, mut desired: Value) -> Value {
    match request.subresource {
        Subresource::Status | Subresource::Approval => {
            let mut new = unwritten_fields(old, &mut desired);
            if request.kind.is_custom() {
                copy(&mut new, old, "metadata");
                // A status write changes only the managed fields in a custom resource's metadata.
                take(&mut new["metadata"], &mut desired["metadata"], "managedFields");
            } else {
                new["metadata"] = desired["metadata"].take();
                for field in request.kind.status_keeps {
                    copy(&mut new["metadata"], &old["metadata"], field);
                }
            }

            take(&mut new, &mut desired, "status");
            new
        }
        Subresource::Finalize => {
            let mut new = old.clone();
            new["metadata"] = desired["metadata"].take();
            new["spec"]["finalizers"] = desired["spec"]["finalizers"].take();
            new
        }
        Subresource::EphemeralContainers => {
            let mut new = old.clone();
            new["metadata"] = desired["metadata"].take();
            take(&mut new["spec"], &mut desired["spec"], "ephemeralContainers");
            new
        }
        Subresource::Resize => super::resize::merge(old, &desired),
        // The server itself has changed the object.
        Subresource::Binding => desired,
        _ => {
            if request.kind.status {
                copy(&mut desired, old, "status");
            }

            if request.kind.finalize
                && let Some(kept) = old["spec"].get("finalizers")
            {
                desired["spec"]["finalizers"] = kept.clone();
            }

            desired
        }
    }
}

/// The fields of `old` except its metadata and status. Equal fields are moved out of `desired` instead of
/// being cloned, because a patch has already copied them.
fn unwritten_fields(old: &Value, desired: &mut Value) -> Value {
    let mut fields = Map::new();
    for (name, value) in old.as_object().into_iter().flatten() {
        if matches!(name.as_str(), "metadata" | "status") {
            continue;
        }

        let value = match desired.get_mut(name) {
            Some(same) if same == value => same.take(),
            _ => value.clone(),
        };
        fields.insert(name.clone(), value);
    }

    Value::Object(fields)
}

fn check_ephemeral_containers(old: &Value, new: &Value) -> Result<(), FieldError> {
    if old["spec"]["ephemeralContainers"] == new["spec"]["ephemeralContainers"] {
        return Ok(());
    }

    let path = FieldPath::new("spec").child("ephemeralContainers");
    let detail = "ephemeral containers can only be added through the subresource ephemeralcontainers, as \
        `kubectl debug` does";
    Err(FieldError::forbidden(path, detail.to_string()))
}

/// Whether a change increments `metadata.generation`.
pub(super) fn changes_generation(request: &WriteRequest, old: &Value, new: &Value) -> bool {
    let is_relabelled = request.kind.labels_count && old["metadata"]["labels"] != new["metadata"]["labels"];
    let is_reannotated = request.kind.generation_tracks_annotations()
        && request.subresource.is_none()
        && annotations_of(old) != annotations_of(new);

    // Binding by a scheduler does not count as a change of the spec. A custom resource's status does, unless
    // it has a subresource.
    let is_status_changed =
        request.kind.defined.is_some() && !request.kind.status && old["status"] != new["status"];

    let is_changed = is_relabelled
        || is_reannotated
        || is_status_changed
        || (request.subresource != Subresource::Binding && object::spec_differs(old, new));
    is_changed && metadata_generation(old).is_some()
}

/// Returns the annotations of an object. An empty map is the same as none.
fn annotations_of(object: &Value) -> Option<&Map<String, Value>> {
    object["metadata"]["annotations"]
        .as_object()
        .filter(|annotations| !annotations.is_empty())
}

/// Moves a field to another object, or removes it there if the source lacks it.
pub(super) fn take(into: &mut Value, from: &mut Value, field: &str) {
    let Some(into) = into.as_object_mut() else { return };
    match from.as_object_mut().and_then(|f| f.remove(field)) {
        Some(value) => into.insert(field.to_string(), value),
        None => into.remove(field),
    };
}

/// Like [`take`], but leaves the source unchanged.
fn copy(into: &mut Value, from: &Value, field: &str) {
    if let Some(into) = into.as_object_mut() {
        set(into, field, from.get(field));
    }
}

/// Sets or removes a field. It usually has the value already, and comparing is cheaper than replacing.
fn set(fields: &mut Map<String, Value>, field: &str, value: Option<&Value>) {
    match value {
        Some(value) if fields.get(field) == Some(value) => {}
        Some(value) => {
            fields.insert(field.to_string(), value.clone());
        }
        None => {
            fields.remove(field);
        }
    }
}

pub(super) fn metadata_generation(object: &Value) -> Option<i64> {
    object["metadata"]["generation"].as_i64()
}

pub(super) fn bump_generation(object: &mut Value) {
    let next = metadata_generation(object).unwrap_or_default() + 1;
    object::metadata(object).insert("generation".to_string(), next.into());
}

/// Rejects an update without a resourceVersion, for a kind that requires one. kube-apiserver reports the
/// resource here, and prints the missing value as Go prints a `uint64`.
pub(crate) fn revision_required_error(request: &WriteRequest) -> ApiError {
    let path = FieldPath::new("metadata").child("resourceVersion");
    let error = FieldError::invalid_struct(path, "0x0", "must be specified for an update");
    let mut invalid = ApiError::invalid(request.kind, &request.name, std::slice::from_ref(&error));
    invalid.message = format!(
        "{} \"{}\" is invalid: {error}",
        request.kind.resource(),
        request.name
    );
    invalid
}

/// Rejects an apply that specifies the uid of an object that does not exist.
pub(crate) fn reject_uid(request: &WriteRequest, new: &Value) -> Result<(), ApiError> {
    let uid = object::meta_text(new, "uid");
    if uid.is_empty() {
        return Ok(());
    }

    let why =
        format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
    Err(ApiError::conflict(request.kind, &request.name, &why))
}

fn uid_conflict(request: &WriteRequest, desired: &str, actual: &str) -> ApiError {
    let why = format!("Precondition failed: UID in precondition: {desired}, UID in object meta: {actual}");
    ApiError::conflict(request.kind, &request.name, &why)
}

pub(super) fn check_preconditions(
    request: &WriteRequest,
    stored: &Stored,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    let uid = object::meta_text(&stored.object, "uid");
    if !options.uid.is_empty() && options.uid != uid {
        return Err(uid_conflict(request, &options.uid, uid));
    }

    let desired = &options.revision;
    let actual = stored.entry.revision.to_string();
    if !desired.is_empty() && *desired != actual {
        let why = format!(
            "Precondition failed: ResourceVersion in precondition: {desired}, ResourceVersion in object \
             meta: {actual}"
        );
        return Err(ApiError::conflict(request.kind, &request.name, &why));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_status_write_keeps_the_other_stored_fields() {
        let old = json!({"kind": "Pod", "metadata": {}, "spec": {"a": [1]}, "status": {}});
        for mut desired in [old.clone(), json!({"spec": {"a": [2]}, "other": 1}), json!({})] {
            assert_eq!(
                unwritten_fields(&old, &mut desired),
                json!({"kind": "Pod", "spec": {"a": [1]}})
            );
        }
    }
}
