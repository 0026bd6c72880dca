//! Applies patches to objects. Pure functions.

pub mod operations;
mod strategic;

#[cfg(test)]
mod tests;

use serde::Deserialize as _;
use serde_json::Value;
use svcnet_api::schema::SchemaNode;
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _, Kind, Reason};

use self::operations::Failure;
use super::{decode, managed};

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PatchKind {
    /// RFC 6902.
    Json,
    /// RFC 7396.
    Merge,
    /// Kubernetes' strategic merge patch, which merges list items by key.
    Strategic,
    Apply,
}

impl PatchKind {
    pub fn of(media: &str) -> Result<Self, ApiError> {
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
pub fn parse(patch_kind: PatchKind, body: &[u8]) -> Result<(Value, Vec<String>), ApiError> {
    let media = if patch_kind == PatchKind::Apply {
        APPLY
    } else {
        "application/json"
    };
    let (patch, strict_errors) = decode::value(media, body)?;

    let has_expected_type = if patch_kind == PatchKind::Json {
        patch.is_array()
    } else {
        patch.is_object()
    };
    if !has_expected_type {
        return Err(ApiError::bad_request("the patch does not match its content type"));
    }

    Ok((patch, strict_errors))
}

/// 422 for a patch whose result cannot be decoded. As in kube-apiserver, the message shows a strategic patch
/// in Go's format, and for other patches the patched object.
pub fn unreadable(patch_kind: PatchKind, patch: &Value, new: &Value, detail: &str) -> ApiError {
    let value = match patch_kind {
        PatchKind::Strategic => managed::go_text(patch),
        _ => new.to_string(),
    };
    let error = FieldError::invalid(FieldPath::new("patch"), value, detail);
    let mut invalid = ApiError::new(Reason::Invalid, format!(" \"\" is invalid: {error}"));
    invalid.details = Some(serde_json::json!({"causes": [error.to_cause()]}));
    invalid
}

/// Checks that an applied configuration has the kind and version of its URL.
pub fn check_applied(kind: &Kind, patch: &Value) -> Result<(), ApiError> {
    let version = patch.text("apiVersion");
    let name = patch.text("kind");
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
pub fn apply(kind: &Kind, patch_kind: PatchKind, patch: &Value, current: &Value) -> Result<Value, ApiError> {
    let mut new = current.clone();
    match patch_kind {
        PatchKind::Json => apply_json(patch, &mut new)?,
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

fn apply_json(patch: &Value, document: &mut Value) -> Result<(), ApiError> {
    let list = patch.as_array().map(Vec::as_slice).unwrap_or_default();
    for operation in list {
        check_operation(operation)
            .map_err(|e| ApiError::bad_request(format!("error decoding patch: {e}")))?;
    }

    operations::apply(list, document).map_err(|failure| match failure {
        Failure::TooMany(_) => ApiError::new(Reason::RequestEntityTooLarge, failure.to_string()),
        // kube-apiserver does not say which operation failed either (errors.NewGenericServerResponse of 422).
        Failure::Test | Failure::Operation(_) => ApiError::new(
            Reason::Invalid,
            "the server rejected our request due to an error in our request",
        ),
    })
}

/// Checks the members of an operation, without copying its value.
fn check_operation(operation: &Value) -> Result<(), serde_json::Error> {
    let Some(members) = operation.as_object() else {
        return json_patch::PatchOperation::deserialize(operation).map(drop);
    };

    // kube-apiserver reads a missing value as null.
    let mut shallow = serde_json::json!({"value": null});
    for name in ["op", "path", "from"] {
        if let Some(member) = members.get(name) {
            shallow[name] = member.clone();
        }
    }
    json_patch::PatchOperation::deserialize(shallow).map(drop)
}

/// The number of operations that copy a value. Each may double the object.
pub fn copies(patch: &Value) -> usize {
    patch
        .as_array()
        .into_iter()
        .flatten()
        .filter(|operation| operation["op"] == "copy")
        .count()
}
