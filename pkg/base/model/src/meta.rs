//! Accessors for the metadata of objects held as JSON, and the numeric form of a resource version.

use serde_json::Value;

/// Empty if missing.
pub fn name(object: &Value) -> &str {
    text(object, "name")
}

/// Empty if missing.
pub fn namespace(object: &Value) -> &str {
    text(object, "namespace")
}

/// Empty if missing.
pub fn uid(object: &Value) -> &str {
    text(object, "uid")
}

/// Empty if missing.
pub fn resource_version(object: &Value) -> &str {
    text(object, "resourceVersion")
}

pub fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Parses a `resourceVersion` only if the number formats back to the same text, so that it can be stored
/// instead.
pub fn canonical_revision(resource_version: &str) -> Option<u64> {
    if resource_version.starts_with(['0', '+']) {
        return None;
    }
    resource_version.parse().ok()
}

pub fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["labels"][key].as_str()
}

pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}
