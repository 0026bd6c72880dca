//! Applies patches to objects. Pure functions.

mod strategic;

#[cfg(test)]
mod tests;

use json_patch::PatchOperation;
use serde_json::Value;
use svcnet_api::schema::SchemaNode;
use svcnet_api::{ApiError, FieldError, FieldPath, Kind, Reason};

use super::{decode, managed};
use crate::object;

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Limit on the operations of a JSON patch (kube-apiserver's).
const OPERATIONS_MAX: usize = 10_000;
/// Limit on the total bytes that a JSON patch copies and moves (kube-apiserver's `AccumulatedCopySizeLimit`).
const COPIED_MAX: usize = 3 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchKind {
    /// RFC 6902.
    Json,
    /// RFC 7396.
    Merge,
    /// Kubernetes' strategic merge patch, which merges list items by key.
    Strategic,
    Apply,
}

impl PatchKind {
    pub(crate) fn of(media: &str) -> Result<Self, ApiError> {
        match media {
            JSON => Ok(Self::Json),
            MERGE => Ok(Self::Merge),
            STRATEGIC => Ok(Self::Strategic),
            APPLY => Ok(Self::Apply),
            _ => Err(decode::unsupported(&[JSON, MERGE, STRATEGIC, APPLY])),
        }
    }
}

/// Decodes a patch. Also returns the strict decoding errors.
pub(crate) fn parse(how: PatchKind, body: &[u8]) -> Result<(Value, Vec<String>), ApiError> {
    let media = if how == PatchKind::Apply {
        APPLY
    } else {
        "application/json"
    };
    let (patch, strict_errors) = decode::value(media, body)?;
    let right = if how == PatchKind::Json {
        patch.is_array()
    } else {
        patch.is_object()
    };
    if !right {
        return Err(ApiError::bad_request("the patch does not match its content type"));
    }
    Ok((patch, strict_errors))
}

/// 422 for a patch whose result cannot be decoded. As in kube-apiserver, the message shows a strategic patch
/// in Go's format, and for other patches the patched object.
pub(crate) fn unreadable(how: PatchKind, patch: &Value, new: &Value, why: &str) -> ApiError {
    let shown = match how {
        PatchKind::Strategic => managed::go_text(patch),
        _ => new.to_string(),
    };
    let error = FieldError::invalid(FieldPath::new("patch"), shown, why);
    let mut refused = ApiError::new(Reason::Invalid, format!(" \"\" is invalid: {error}"));
    refused.details = Some(serde_json::json!({"causes": [error.to_cause()]}));
    refused
}

/// Checks that an applied configuration has the kind and version of its URL.
pub(crate) fn check_applied(kind: &Kind, patch: &Value) -> Result<(), ApiError> {
    let said = |name: &str| patch.get(name).and_then(Value::as_str).unwrap_or_default();
    let (version, name) = (said("apiVersion"), said("kind"));
    if name.is_empty() {
        return Err(ApiError::bad_request(
            "Object 'Kind' is missing in applied configuration",
        ));
    }
    if name == kind.kind && version == kind.api_version() {
        return Ok(());
    }
    // Go prints a slash for the core group too.
    let version = if version.contains('/') {
        version.to_string()
    } else {
        format!("/{version}")
    };
    Err(ApiError::bad_request(format!(
        "invalid object type: {version}, Kind={name}"
    )))
}

/// Applies a patch to an object.
pub(crate) fn apply(kind: &Kind, how: PatchKind, patch: &Value, current: &Value) -> Result<Value, ApiError> {
    let mut new = current.clone();
    match how {
        PatchKind::Json => json(patch, &mut new)?,
        PatchKind::Merge => json_patch::merge(&mut new, patch),
        // As in kube-apiserver: schemas of custom resources have no merge keys.
        PatchKind::Strategic if kind.is_custom() => {
            return Err(decode::unsupported(&[JSON, MERGE, APPLY]));
        }
        PatchKind::Strategic => {
            new = strategic::merge(new, patch.clone(), SchemaNode::root(kind))
                .map_err(|e| ApiError::bad_request(e.to_string()))?;
        }
        // `managed::apply` handles these.
        PatchKind::Apply => {}
    }
    if new.is_object() {
        Ok(new)
    } else {
        Err(ApiError::bad_request("the patched value is not an object"))
    }
}

fn json(patch: &Value, document: &mut Value) -> Result<(), ApiError> {
    let mut patch = patch.clone();
    for operation in patch
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        // kube-apiserver reads a missing value as null.
        operation.entry("value").or_insert(Value::Null);
    }
    let operations: json_patch::Patch = serde_json::from_value(patch)
        .map_err(|e| ApiError::bad_request(format!("error decoding patch: {e}")))?;
    if operations.0.len() > OPERATIONS_MAX {
        let why = format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
            operations.0.len()
        );
        return Err(ApiError::new(Reason::RequestEntityTooLarge, why));
    }
    // kube-apiserver does not say which operation failed either (errors.NewGenericServerResponse of 422).
    let refused = || {
        let why = "the server rejected our request due to an error in our request";
        ApiError::new(Reason::Invalid, why)
    };
    let mut copied = 0;
    for operation in &operations.0 {
        let value = match operation {
            PatchOperation::Add(add) => Some(&add.value),
            PatchOperation::Replace(replace) => Some(&replace.value),
            PatchOperation::Copy(copy) => document.pointer(copy.from.as_str()),
            PatchOperation::Move(from) => document.pointer(from.from.as_str()),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => None,
        };
        if let Some(value) = value {
            // A few operations that copy or move an object into itself could exhaust stack and memory.
            let levels = object::DEPTH_MAX.checked_sub(operation.path().count());
            if levels.is_none_or(|levels| object::nests_deeper(value, levels)) {
                return Err(refused());
            }
            if matches!(operation, PatchOperation::Copy(_) | PatchOperation::Move(_)) {
                copied += value.to_string().len();
            }
            if copied > COPIED_MAX {
                return Err(refused());
            }
        }
        if let Some(object) = lacking_member(document, operation) {
            // Unlike RFC 6902, kube-apiserver (evanphx/json-patch v4) treats a missing member as null.
            match operation {
                PatchOperation::Replace(replace) => {
                    let name = replace.path.back().map(|name| name.decoded().into_owned());
                    object.insert(name.unwrap_or_default(), replace.value.clone());
                    continue;
                }
                PatchOperation::Test(test) if test.value.is_null() => continue,
                _ => {}
            }
        }
        // A failure discards the object. `patch`, which would undo the other operations, panics if it cannot.
        json_patch::patch_unsafe(document, std::slice::from_ref(operation)).map_err(|_| refused())?;
    }
    Ok(())
}

/// The object in which the operation names a member that does not exist.
fn lacking_member<'a>(
    document: &'a mut Value,
    operation: &PatchOperation,
) -> Option<&'a mut serde_json::Map<String, Value>> {
    let (parent, name) = operation.path().split_back()?;
    let object = document.pointer_mut(parent.as_str())?.as_object_mut()?;
    (!object.contains_key(name.decoded().as_ref())).then_some(object)
}
