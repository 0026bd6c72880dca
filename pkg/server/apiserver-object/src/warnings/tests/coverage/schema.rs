//! Lists the fields of the served schemas.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use svcnet_api::{Kind, registry, schema};

pub(super) struct Field {
    pub(super) kind: String,
    /// As in `spec.ports[].port`.
    pub(super) path: String,
    /// `None` for kinds that are not stored, such as reviews.
    pub(super) stored: Option<&'static Kind>,
}

impl Field {
    /// An object that has only this field.
    pub(super) fn object_with(&self, value: Value) -> Value {
        self.path
            .rsplit('.')
            .fold(value, |value, segment| match segment.strip_suffix("[]") {
                Some(name) => json!({name: [value]}),
                None => json!({segment: value}),
            })
    }

    /// The JSON pointer to the value in `object_with`.
    pub(super) fn pointer(&self) -> String {
        format!("/{}", self.path.replace("[]", ".0").replace('.', "/"))
    }
}

/// Every field that holds a value, of every kind that can be written.
pub(super) fn fields() -> Vec<Field> {
    let index: Value = serde_json::from_slice(schema::index()).unwrap();
    let mut fields = BTreeMap::new();

    for path in index["paths"].as_object().unwrap().keys() {
        let document: Value = serde_json::from_slice(&schema::document(path).unwrap().json()).unwrap();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for schema in schemas.values() {
            let gvk = &schema["x-kubernetes-group-version-kind"][0];
            let [group, kind] = ["group", "kind"].map(|part| gvk[part].as_str().unwrap_or_default());
            let stored = registry::stored_kinds().find(|stored| stored.group == group && stored.kind == kind);
            let is_read_only = stored.is_some_and(|kind| kind.always_empty.is_some());
            let has_metadata = schema["properties"]["metadata"]
                .to_string()
                .contains("v1.ObjectMeta\"");

            if !kind.is_empty() && has_metadata && !is_read_only {
                let mut found = Vec::new();
                walk(&document, schema, "", &mut found);
                fields.extend(found.into_iter().map(|field| ((kind.to_string(), field), stored)));
            }
        }
    }

    fields
        .into_iter()
        .map(|((kind, path), stored)| Field { kind, path, stored })
        .collect()
}

fn walk(document: &Value, schema: &Value, path: &str, found: &mut Vec<String>) {
    let reference = schema.get("$ref").or_else(|| schema["allOf"][0].get("$ref"));
    if let Some(reference) = reference.and_then(Value::as_str) {
        // A schema is recursive, and counts as one field.
        if reference.ends_with(".JSONSchemaProps") {
            found.push(path.to_string());
            return;
        }
        let target = document.pointer(reference.trim_start_matches('#')).unwrap();
        walk(document, target, path, found);
        return;
    }

    let items = schema.get("items").filter(|items| {
        let text = items.to_string();
        text.contains("$ref") || text.contains("properties")
    });

    match (schema["properties"].as_object(), items) {
        (Some(properties), _) => {
            for (name, schema) in properties {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                walk(document, schema, &path, found);
            }
        }
        (None, Some(items)) => walk(document, items, &format!("{path}[]"), found),
        (None, None) => found.push(path.to_string()),
    }
}
