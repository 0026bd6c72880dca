//! The definitions of custom kinds, as kube-apiserver derives them from a CustomResourceDefinition.

use std::io::Write;
use std::sync::OnceLock;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value, json};

use super::paths::{META, SCALE, SCHEMAS, definition, list_definition};
use crate::kind::Kind;
use crate::rules::Fields;
use crate::schema::{SOURCES, inflate};

const CONVENTIONS: &str =
    "More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";
const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// The `openAPIV3Schema` of a custom kind. It is compressed, so that a document can be built from the schemas
/// of all kinds while only one of them is parsed.
#[derive(Debug, Clone)]
pub struct Published(Vec<u8>);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    V2,
    V3,
}

impl Published {
    #[expect(clippy::expect_used, reason = "writing to memory cannot fail")]
    pub fn new(schema: Value) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder
            .write_all(schema.to_string().as_bytes())
            .and_then(|()| encoder.finish())
            .expect("invariant: writing to memory succeeds");
        Self(compressed)
    }

    /// The definitions of the kind and of its list, by name.
    pub(super) fn definitions(&self, kind: &Kind, format: Format) -> [(String, Value); 2] {
        let mut schema: Value = serde_json::from_slice(&inflate(&self.0)).unwrap_or_default();
        if !schema.is_object() || (format == Format::V2 && schema.flag(PRESERVE_UNKNOWN_FIELDS)) {
            // kubectl would reject unknown fields next to any property.
            schema = json!({"type": "object"});
        } else {
            let is_embedded = schema.flag("x-kubernetes-embedded-resource");
            convert(&mut schema, format);
            if !is_embedded {
                add_properties(&mut schema, type_properties());
                add_properties(&mut schema, [("metadata", object_metadata(format))]);
            }
        }

        let mut list = list(kind, format);
        for (schema, name) in [(&mut schema, kind.kind), (&mut list, kind.list_kind().as_str())] {
            schema["x-kubernetes-group-version-kind"] =
                json!([{"group": kind.group, "kind": name, "version": kind.version}]);
            if !kind.selectable_fields.is_empty() {
                schema["x-kubernetes-selectable-fields"] = kind
                    .selectable_fields
                    .iter()
                    .map(|path| json!({"fieldPath": path}))
                    .collect();
            }
        }

        [(definition(kind), schema), (list_definition(kind), list)]
    }
}

/// Converts a schema to `format`. The JSON parser's depth limit bounds the recursion.
fn convert(schema: &mut Value, format: Format) {
    if !schema.is_object() {
        return;
    }

    remove(schema, &["example", "externalDocs"]);
    match format {
        Format::V2 => restrict_to_v2(schema),
        Format::V3 => unfold_int_or_string(schema),
    }

    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                for property in properties.values_mut() {
                    convert(property, format);
                }
            }
            ("items" | "additionalProperties", value) => convert(value, format),
            _ => {}
        }
    }

    if schema.flag("x-kubernetes-embedded-resource")
        && !(format == Format::V2 && schema.flag(PRESERVE_UNKNOWN_FIELDS))
    {
        describe_embedded(schema, format);
    }
}

/// Removes the keywords that OpenAPI v2 cannot express, and those that would make kubectl reject valid
/// objects.
fn restrict_to_v2(schema: &mut Value) {
    if schema.flag("nullable") || schema.flag(PRESERVE_UNKNOWN_FIELDS) {
        remove(schema, &["items", "properties"]);
    }

    let is_untyped = match schema.text("type") {
        "array" => !schema.has("items"),
        "object" => schema.flag(PRESERVE_UNKNOWN_FIELDS),
        _ => false,
    };

    if is_untyped || schema.flag("nullable") {
        remove(schema, &["type"]);
    }
    remove(schema, &["allOf", "anyOf", "oneOf", "not", "nullable", "default"]);

    let required: Vec<Value> = schema
        .list("required")
        .iter()
        .filter(|name| !schema["properties"][name.as_str().unwrap_or_default()].flag("nullable"))
        .cloned()
        .collect();
    if required.is_empty() || schema["additionalProperties"].flag("nullable") {
        remove(schema, &["required"]);
    } else {
        schema["required"] = required.into();
    }
}

/// Spells out `x-kubernetes-int-or-string` for clients that do not know it.
fn unfold_int_or_string(schema: &mut Value) {
    if !schema.flag("x-kubernetes-int-or-string") {
        return;
    }

    let any_of = json!([{"type": "integer"}, {"type": "string"}]);
    if !schema.has("anyOf") {
        if schema["allOf"][0]["anyOf"] != any_of {
            schema["anyOf"] = any_of;
        }
    } else if schema["anyOf"] != any_of && schema["allOf"][0]["anyOf"] != any_of {
        let mut all = vec![json!({"anyOf": any_of})];
        all.extend_from_slice(schema.list("allOf"));
        schema["allOf"] = all.into();
    }
}

fn describe_embedded(schema: &mut Value, format: Format) {
    let api_version = format!(
        "apiVersion defines the versioned schema of this representation of an object. {CONVENTIONS}#resources"
    );
    let kind = format!(
        "kind is a string value representing the type of this object. In CamelCase. {CONVENTIONS}#types-kinds"
    );
    add_properties(
        schema,
        [("apiVersion", text(&api_version)), ("kind", text(&kind))],
    );
    add_properties(schema, [("metadata", object_metadata(format))]);

    let mut required = schema.list("required").to_vec();
    for name in ["kind", "apiVersion"] {
        if !required.iter().any(|item| item == name) {
            required.push(name.into());
        }
    }
    schema["required"] = required.into();
}

fn list(kind: &Kind, format: Format) -> Value {
    let metadata = format!("Standard list metadata. {CONVENTIONS}#types-kinds");
    let mut list = json!({
        "description": format!("{} is a list of {}", kind.list_kind(), kind.kind),
        "type": "object",
        "required": ["items"],
        "properties": {
            "items": {
                "description": format!("List of {}. {CONVENTIONS}", kind.plural),
                "type": "array",
                "items": reference(&definition(kind), format),
            },
            "metadata": reference_with_description(&format!("{META}ListMeta"), &metadata, format),
        },
    });

    add_properties(&mut list, type_properties());
    list
}

fn type_properties() -> [(&'static str, Value); 2] {
    let api_version = format!(
        "APIVersion defines the versioned schema of this representation of an object. Servers should convert \
         recognized schemas to the latest internal value, and may reject unrecognized values. \
         {CONVENTIONS}#resources"
    );
    let kind = format!(
        "Kind is a string value representing the REST resource this object represents. Servers may infer \
         this from the endpoint the client submits requests to. Cannot be updated. In CamelCase. \
         {CONVENTIONS}#types-kinds"
    );
    [("apiVersion", text(&api_version)), ("kind", text(&kind))]
}

fn object_metadata(format: Format) -> Value {
    let description = format!("Standard object's metadata. {CONVENTIONS}#metadata");
    reference_with_description(&format!("{META}ObjectMeta"), &description, format)
}

fn text(description: &str) -> Value {
    json!({"description": description, "type": "string"})
}

fn reference(name: &str, format: Format) -> Value {
    let prefix = if format == Format::V2 {
        "#/definitions/"
    } else {
        SCHEMAS
    };
    json!({"$ref": format!("{prefix}{name}")})
}

/// A reference with a description. OpenAPI v3 ignores the siblings of `$ref`, so it is wrapped in `allOf`.
fn reference_with_description(name: &str, description: &str, format: Format) -> Value {
    let mut schema = reference(name, format);
    if format == Format::V3 {
        schema = json!({"allOf": [schema]});
    }
    schema["description"] = description.into();
    schema
}

fn add_properties<const N: usize>(schema: &mut Value, properties: [(&str, Value); N]) {
    if !schema["properties"].is_object() {
        schema["properties"] = json!({});
    }
    for (name, property) in properties {
        schema["properties"][name] = property;
    }
}

fn remove(schema: &mut Value, keywords: &[&str]) {
    if let Some(schema) = schema.as_object_mut() {
        schema.retain(|keyword, _| !keywords.contains(&keyword.as_str()));
    }
}

/// The built-in definitions that custom kinds and their paths refer to, in version 3.
pub(super) fn shared_definitions() -> Map<String, Value> {
    static SHARED: OnceLock<Published> = OnceLock::new();
    let shared = SHARED.get_or_init(|| {
        let apps = SOURCES.iter().find(|source| source.group == "apps");
        let text = apps.map(|source| source.inflate()).unwrap_or_default();
        let mut all: Map<String, Value> = serde_json::from_slice(&text).unwrap_or_default();
        all.retain(|name, _| match name.strip_prefix(META) {
            Some(name) => !name.starts_with("LabelSelector") && name != "WatchEvent",
            None => name.starts_with(SCALE),
        });
        Published::new(all.into())
    });
    serde_json::from_slice(&inflate(&shared.0)).unwrap_or_default()
}
