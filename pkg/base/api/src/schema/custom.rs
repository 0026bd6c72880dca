//! The schema of a kind in the form that a CustomResourceDefinition takes.

use serde_json::{Map, Value, json};

use super::SOURCES;
use super::openapi::definition;
use crate::kind::Kind;

/// `openAPIV3Schema`, for kinds that other API servers know only as custom ones. `None` if the kind has no
/// schema, or refers to other definitions, which a CustomResourceDefinition cannot.
pub fn custom_schema(kind: &Kind) -> Option<Value> {
    let source = SOURCES
        .iter()
        .find(|source| source.group == kind.group && source.version == kind.version)?;
    let mut definitions: Map<String, Value> = serde_json::from_slice(&source.inflate()).ok()?;
    let mut schema = definitions.remove(&definition(kind))?;
    let schema = schema.as_object_mut()?;
    schema.remove("x-kubernetes-group-version-kind");

    // The server adds the schema of metadata itself.
    let properties = schema.get_mut("properties")?.as_object_mut()?;
    properties.insert("metadata".to_string(), json!({"type": "object"}));

    let schema = Value::Object(std::mem::take(schema));
    if has_references(&schema) {
        return None;
    }
    Some(schema)
}

fn has_references(schema: &Value) -> bool {
    match schema {
        Value::Object(fields) => fields.contains_key("$ref") || fields.values().any(has_references),
        Value::Array(items) => items.iter().any(has_references),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::by_kind;

    #[test]
    fn kinds_of_metallb_can_be_custom_ones() {
        for name in ["IPAddressPool", "L2Advertisement", "ServiceL2Status"] {
            let schema = custom_schema(by_kind("metallb.io/v1beta1", name).unwrap()).unwrap();
            assert_eq!(schema["type"], "object");
            assert_eq!(schema["properties"]["metadata"], json!({"type": "object"}));
            assert_eq!(schema["properties"]["spec"]["type"], "object");
        }

        assert_eq!(custom_schema(by_kind("v1", "Service").unwrap()), None);
    }
}
