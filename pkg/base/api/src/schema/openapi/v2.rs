//! `/openapi/v2`, for clients older than version 3: Terraform, and kubectl up to 1.28, whose `create`,
//! `apply` and `explain` need the protobuf form.
//!
//! The document is converted from version 3 to Swagger 2.0, and from there to the message
//! `openapi.v2.Document` of google/gnostic (openapiv2/OpenAPIv2.proto), with the fields that kubectl reads.

use serde_json::{Map, Value, json};

use super::paths::{SCHEMAS, with_parameters};
use crate::rules::Fields;

/// Fields that both versions share. Defaults are omitted, as in kube-apiserver.
const COMMON_FIELDS: [&str; 4] = ["description", "format", "required", "type"];

/// Converts a path from [`super::paths`].
pub(super) fn path_item(item: &Value) -> Value {
    let mut converted = Map::new();
    for (name, part) in item.as_object().into_iter().flatten() {
        let part = match part {
            Value::Array(parameters) => parameters.iter().map(parameter).collect(),
            part => operation(part),
        };
        converted.insert(name.clone(), part);
    }

    converted.into()
}

fn operation(operation: &Value) -> Value {
    let mut parameters: Vec<Value> = operation.list("parameters").iter().map(parameter).collect();
    let mut converted = extensions(operation);
    if let Some((media, body)) = content(&operation["requestBody"]) {
        let required = operation["requestBody"]["required"] == true;
        parameters.push(json!({"in": "body", "name": "body", "required": required, "schema": body}));
        converted.insert("consumes".to_string(), json!(media));
    }

    converted.insert("produces".to_string(), json!(["application/json"]));

    let mut responses = Map::new();
    for (code, response) in operation["responses"].as_object().into_iter().flatten() {
        let mut converted = json!({"description": response["description"]});
        if let Some((_, schema)) = content(response) {
            converted["schema"] = schema;
        }
        responses.insert(code.clone(), converted);
    }
    converted.insert("responses".to_string(), responses.into());

    with_parameters(converted.into(), parameters)
}

/// The media types of a body, and the schema they share.
fn content(body: &Value) -> Option<(Vec<&String>, Value)> {
    let content = body["content"].as_object()?;
    let (_, first) = content.iter().next()?;
    Some((content.keys().collect(), schema(&first["schema"])))
}

/// Converts a parameter. Version 2 has no separate schema for parameters, so the schema's fields are inlined.
fn parameter(parameter: &Value) -> Value {
    let mut converted = parameter.clone();
    let schema = converted
        .as_object_mut()
        .and_then(|fields| fields.remove("schema"));
    for (name, value) in schema.as_ref().and_then(Value::as_object).into_iter().flatten() {
        converted[name] = value.clone();
    }

    converted
}

fn schemas(all: &Map<String, Value>) -> Map<String, Value> {
    all.iter()
        .map(|(name, definition)| (name.clone(), schema(definition)))
        .collect()
}

/// Converts a built-in definition.
pub(super) fn schema(schema: &Value) -> Value {
    let mut converted = extensions(schema);
    let reference = schema.list("allOf").first().unwrap_or(schema).text("$ref");
    if let Some(name) = reference.strip_prefix(SCHEMAS) {
        converted.insert("$ref".to_string(), format!("#/definitions/{name}").into());
    }

    for name in COMMON_FIELDS.into_iter().filter(|name| schema.has(name)) {
        converted.insert(name.to_string(), schema[name].clone());
    }

    // Version 2 has no oneOf: quantities and int-or-string are strings.
    if schema.has("oneOf") {
        converted.insert("type".to_string(), "string".into());
    }

    for name in ["additionalProperties", "items"] {
        if schema.has(name) {
            converted.insert(name.to_string(), self::schema(&schema[name]));
        }
    }
    if let Some(properties) = schema["properties"].as_object() {
        converted.insert("properties".to_string(), schemas(properties).into());
    }

    converted.into()
}

/// Fields with the prefix `x-`.
fn extensions(value: &Value) -> Map<String, Value> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.starts_with("x-"))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

// A document is its header, followed by any number of paths and definitions: decoders merge the occurrences
// of a message field.

pub(super) fn encode_header(info: &Value) -> Vec<u8> {
    let mut inner = Message::default();
    inner.text(1, info.text("title"));
    inner.text(2, info.text("version"));

    let mut message = Message::default();
    message.text(1, "2.0");
    message.message(2, &inner);
    message.encoded
}

pub(super) fn encode_path(path: &str, item: &Value) -> Vec<u8> {
    let entry = named_entry(path, &path_item_message(item));
    let paths = wrap(2, &entry);
    wrap(8, &paths).encoded
}

pub(super) fn encode_definition(name: &str, schema: &Value) -> Vec<u8> {
    let entry = named_entry(name, &schema_message(schema));
    let definitions = wrap(1, &entry);
    wrap(9, &definitions).encoded
}

fn path_item_message(item: &Value) -> Message {
    let mut message = Message::default();
    for (field, method) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")] {
        if item.has(method) {
            message.message(field, &operation_message(&item[method]));
        }
    }

    message
}

fn operation_message(operation: &Value) -> Message {
    let mut message = Message::default();
    for parameter in operation.list("parameters") {
        if parameter.text("in") == "body" {
            continue;
        }

        let mut query = Message::default();
        query.text(2, parameter.text("in"));
        query.text(3, parameter.text("description"));
        query.text(4, parameter.text("name"));
        query.text(6, parameter.text("type"));
        // ParametersItem, Parameter and NonBodyParameter, nested as oneofs.
        message.message(8, &wrap(1, &wrap(2, &wrap(3, &query))));
    }

    encode_extensions(&mut message, 13, operation);
    message
}

fn schema_message(schema: &Value) -> Message {
    let mut message = Message::default();
    message.text(1, schema.text("$ref"));
    message.text(2, schema.text("format"));
    message.text(3, schema.text("title"));
    message.text(4, schema.text("description"));
    encode_constraints(&mut message, schema);

    for name in schema.list("required") {
        message.text(19, name.as_str().unwrap_or_default());
    }

    if let Some(is_allowed) = schema["additionalProperties"].as_bool() {
        let mut inner = Message::default();
        inner.integer(2, is_allowed.into());
        message.message(21, &inner);
    } else if schema.has("additionalProperties") {
        let inner = schema_message(&schema["additionalProperties"]);
        message.message(21, &wrap(1, &inner));
    }

    if schema.has("type") {
        let mut types = Message::default();
        types.text(1, schema.text("type"));
        message.message(22, &types);
    }
    if schema.has("items") {
        message.message(23, &wrap(1, &schema_message(&schema["items"])));
    }

    let mut properties = Message::default();
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        properties.message(1, &named_entry(name, &schema_message(property)));
    }
    if !properties.encoded.is_empty() {
        message.message(25, &properties);
    }

    encode_extensions(&mut message, 31, schema);
    message
}

/// The keywords that only the schemas of custom kinds have.
fn encode_constraints(message: &mut Message, schema: &Value) {
    for (field, name) in [(6, "multipleOf"), (7, "maximum"), (9, "minimum")] {
        if let Some(number) = schema[name].as_f64() {
            message.double(field, number);
        }
    }

    for (field, name) in [(8, "exclusiveMaximum"), (10, "exclusiveMinimum")] {
        if schema.flag(name) {
            message.integer(field, 1);
        }
    }

    for (field, name) in [
        (11, "maxLength"),
        (12, "minLength"),
        (14, "maxItems"),
        (15, "minItems"),
        (17, "maxProperties"),
        (18, "minProperties"),
    ] {
        if let Some(number) = schema[name].as_u64() {
            message.integer(field, number);
        }
    }

    message.text(13, schema.text("pattern"));
    for value in schema.list("enum") {
        let mut any = Message::default();
        any.text(2, &value.to_string());
        message.message(20, &any);
    }
}

/// Encodes the `x-` extensions. Their values are YAML text, of which JSON is a subset.
fn encode_extensions(message: &mut Message, field: u32, value: &Value) {
    for (name, value) in extensions(value) {
        let mut any = Message::default();
        any.text(2, &value.to_string());
        message.message(field, &named_entry(&name, &any));
    }
}

fn named_entry(name: &str, value: &Message) -> Message {
    let mut message = Message::default();
    message.text(1, name);
    message.message(2, value);
    message
}

fn wrap(field: u32, inner: &Message) -> Message {
    let mut message = Message::default();
    message.message(field, inner);
    message
}

/// An encoder for protobuf messages.
#[derive(Default)]
struct Message {
    encoded: Vec<u8>,
}

impl Message {
    /// Omits empty strings, as proto3 does.
    fn text(&mut self, field: u32, text: &str) {
        if !text.is_empty() {
            self.bytes(field, text.as_bytes());
        }
    }

    fn message(&mut self, field: u32, message: &Message) {
        self.bytes(field, &message.encoded);
    }

    fn integer(&mut self, field: u32, number: u64) {
        // Wire type 0: varint.
        self.varint(u64::from(field << 3));
        self.varint(number);
    }

    fn double(&mut self, field: u32, number: f64) {
        // Wire type 1: 64 bits.
        self.varint(u64::from(field << 3 | 1));
        self.encoded.extend_from_slice(&number.to_le_bytes());
    }

    fn bytes(&mut self, field: u32, bytes: &[u8]) {
        // Wire type 2: length-delimited.
        self.varint(u64::from(field << 3 | 2));
        self.varint(bytes.len() as u64);
        self.encoded.extend_from_slice(bytes);
    }

    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.encoded.push((number & 0x7f) as u8 | 0x80);
            number >>= 7;
        }
        self.encoded.push(number as u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_encodes_field_by_field() {
        let message = schema_message(&schema(&json!({"type": "string", "x-a": 1})));
        // 22: type { 1: "string" }
        let type_ = b"\xb2\x01\x08\x0a\x06string".as_slice();
        // 31: extension { 1: "x-a", 2: { 2: "1" } }
        let extension = b"\xfa\x01\x0a\x0a\x03x-a\x12\x03\x12\x01\x31".as_slice();

        assert_eq!(message.encoded, [type_, extension].concat());

        let reference = schema(&json!({"allOf": [{"$ref": "#/components/schemas/a"}], "default": {}}));
        assert_eq!(schema_message(&reference).encoded, b"\x0a\x0f#/definitions/a");

        let mut long = Message::default();
        long.text(1, &"a".repeat(300));
        assert_eq!(long.encoded[..3], [0x0a, 0xac, 0x02]);
    }

    #[test]
    fn version_3_converts_to_version_2() {
        let port = json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"});
        let list = json!({"type": "array", "items": {"$ref": "#/components/schemas/p"}, "default": []});
        let object = json!({
            "type": "object",
            "required": ["port"],
            "properties": {"port": port, "list": list},
            "x-a": [1],
        });
        let list = json!({"type": "array", "items": {"$ref": "#/definitions/p"}});
        let port = json!({"type": "string", "format": "int-or-string"});

        assert_eq!(
            schema(&object),
            json!({
                "type": "object",
                "required": ["port"],
                "properties": {"port": port, "list": list},
                "x-a": [1],
            })
        );

        let content = json!({"application/json": {"schema": {"$ref": "#/components/schemas/a"}}});
        let query =
            json!({"name": "dryRun", "in": "query", "description": "d", "schema": {"type": "string"}});
        let post = json!({
            "parameters": [query],
            "requestBody": {"content": content, "required": true},
            "responses": {"201": {"description": "Created", "content": content}},
            "x-kubernetes-action": "post",
        });
        let reference = json!({"$ref": "#/definitions/a"});

        assert_eq!(
            path_item(&json!({"post": post, "parameters": [query]})),
            json!({
                "parameters": [{"name": "dryRun", "in": "query", "description": "d", "type": "string"}],
                "post": {
                    "consumes": ["application/json"],
                    "produces": ["application/json"],
                    "x-kubernetes-action": "post",
                    "parameters": [
                        {"name": "dryRun", "in": "query", "description": "d", "type": "string"},
                        {"name": "body", "in": "body", "required": true, "schema": reference},
                    ],
                    "responses": {"201": {"description": "Created", "schema": reference}},
                },
            })
        );
    }
}
