//! The schema of a built-in kind in the form of a CustomResourceDefinition.

use serde_json::{Map, Value, json};

use super::model::{SchemaNode, Type};
use crate::kind::Kind;

/// The `openAPIV3Schema` of a kind that Kubernetes serves as a custom resource: every field with its type.
/// Descriptions are omitted, because they are ten times as large. `None` for other kinds, whose schemas may
/// be recursive.
pub fn structural_schema(kind: &Kind) -> Option<Value> {
    if !kind.is_custom() {
        return None;
    }

    SchemaNode::root(kind).map(schema)
}

fn schema(node: SchemaNode) -> Value {
    match node.type_() {
        // A definition must not describe the metadata.
        Type::Object if node.struct_name() == "ObjectMeta" => json!({"type": "object"}),
        Type::Object => object(node),
        Type::Map => {
            json!({"type": "object", "additionalProperties": node.additional_properties().map(schema)})
        }
        Type::List => list(node),
        Type::String => json!({"type": "string"}),
        Type::Bytes => json!({"type": "string", "format": "byte"}),
        Type::Time => json!({"type": "string", "format": "date-time"}),
        Type::Int32 => json!({"type": "integer", "format": "int32"}),
        Type::Int64 => json!({"type": "integer", "format": "int64"}),
        Type::Number => json!({"type": "number"}),
        Type::Boolean => json!({"type": "boolean"}),
        Type::IntOrString | Type::Quantity => json!({"x-kubernetes-int-or-string": true}),
        // In these kinds, an object without declared fields. The server keeps whatever it contains.
        Type::Any => json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    }
}

fn object(node: SchemaNode) -> Value {
    let mut properties = Map::new();
    for (name, field) in node.properties() {
        properties.insert(name.to_string(), schema(field));
    }
    let mut object = json!({"type": "object"});
    object["properties"] = properties.into();

    let required: Vec<&str> = node.required().collect();
    if !required.is_empty() {
        object["required"] = required.into();
    }
    object
}

fn list(node: SchemaNode) -> Value {
    let mut list = json!({"type": "array"});
    list["items"] = node.items().map(schema).into();

    if let Some(list_type) = node.list_type() {
        list["x-kubernetes-list-type"] = list_type.into();
    }
    if !node.list_map_keys().is_empty() {
        list["x-kubernetes-list-map-keys"] = node.list_map_keys().into();
    }
    list
}
