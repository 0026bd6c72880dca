//! kube-apiserver passes the Scale of a custom resource from one mutating webhook to the next without
//! decoding it, so a later webhook can correct a mistyped field, or deny the request.

use serde_json::Value;
use svcnet_api::{ApiError, Kind, Reason};

pub(super) fn is_custom_scale(requested_kind: &Kind, object: &Value) -> bool {
    requested_kind.defined.is_some() && object["kind"] != requested_kind.kind
}

/// The error if the Scale is still mistyped after the last webhook. The details of `patch_error` are kept,
/// because they name the webhook and the field.
pub(super) fn conversion_error(patch_error: ApiError) -> ApiError {
    let why = converter_message(&patch_error.message).unwrap_or(patch_error.message);
    let message = format!("unable to convert unstructured object to autoscaling/v1, Kind=Scale: {why}");
    ApiError {
        details: patch_error.details,
        ..ApiError::new(Reason::Unknown, message)
    }
}

/// Translates the error of Go's JSON decoder to that of apimachinery's `fromUnstructured`.
fn converter_message(decoder_message: &str) -> Option<String> {
    let (_, mismatch) = decoder_message.split_once("json: cannot unmarshal ")?;
    let (_, expected) = mismatch.rsplit_once(" of type ")?;
    let (actual, _) = mismatch.split_once(" into ")?;
    let actual = match actual {
        "array" => "slice",
        "object" => "map",
        // The decoder shows a number only where it expects an integer.
        _ if actual.contains('.') => "float64",
        _ if actual.starts_with("number") => "int64",
        other => other,
    };

    Some(if expected.starts_with("map[") {
        format!("cannot restore map from {actual}")
    } else if expected.starts_with("[]") {
        format!("cannot restore slice from {actual}")
    } else if expected.contains('.') {
        format!("cannot restore struct from: {actual}")
    } else if actual == "float64" || (actual, expected) == ("int64", "string") {
        format!("cannot convert {actual} to {expected}")
    } else {
        format!("unrecognized type: {expected}")
    })
}
