//! Accessors for the metadata of objects held as JSON.

use serde_json::Value;

/// Empty if missing.
pub fn name(object: &Value) -> &str {
    text(object, "name")
}

/// Empty if missing.
pub fn namespace(object: &Value) -> &str {
    text(object, "namespace")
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
