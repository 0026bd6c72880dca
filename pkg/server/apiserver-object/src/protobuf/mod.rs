//! Decodes protobuf bodies, which kubectl sends for some commands since 1.32.
//!
//! A body is `k8s\0` and a `runtime.Unknown` whose `raw` is the object (k8s.io/apimachinery,
//! pkg/runtime/serializer/protobuf). `messages.txt`, which `generate.py` writes, describes one message per
//! line, as `NUMBER:JSON_NAME:TYPE`. Unknown fields are skipped, as protobuf requires. Go sends zero values
//! for unset fields that are not pointers: the type of such a field ends with `?`, and that of a string whose
//! empty value is significant with `!`.

mod scalar;
mod table;
#[cfg(test)]
mod tests;
mod weight;

use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value};
use svcnet_api::ApiError;
use table::{Field, Type};

pub use self::weight::weight;

/// The first bytes of every body.
const MAGIC: &[u8] = b"k8s\0";
/// Limit on nested messages. Only the schemas of custom resources are recursive, with one message for each
/// level of objects and two for each level of lists.
const DEPTH_MAX: usize = 120;

/// Decodes a body into the object that its client would have sent as JSON. Fails with 400 for a malformed
/// body, and with 415 for kinds that `messages.txt` lacks.
pub fn decode(body: &[u8]) -> Result<Value, ApiError> {
    let envelope = open_envelope(body)?;
    let mut object = message_to_json(envelope.message, envelope.raw, 0)?;
    object.insert("apiVersion".to_string(), envelope.api_version.into());
    object.insert("kind".to_string(), envelope.kind.into());
    Ok(Value::Object(object))
}

/// A `runtime.Unknown` of a known kind.
struct Envelope<'a> {
    api_version: String,
    kind: String,
    message: &'static [Field],
    raw: &'a [u8],
}

fn open_envelope(body: &[u8]) -> Result<Envelope<'_>, ApiError> {
    let envelope = body
        .strip_prefix(MAGIC)
        .ok_or_else(|| malformed("it does not begin with k8s\\0"))?;

    let mut api_version = String::new();
    let mut kind = String::new();
    let mut raw: &[u8] = &[];
    for_each(envelope, |number, content| {
        match (number, content) {
            (1, Content::Bytes(type_meta)) => for_each(type_meta, |number, content| {
                match (number, content) {
                    (1, Content::Bytes(text)) => api_version = scalar::text(text)?,
                    (2, Content::Bytes(text)) => kind = scalar::text(text)?,
                    _ => {}
                }
                Ok(())
            })?,
            (2, Content::Bytes(bytes)) => raw = bytes,
            _ => {}
        }
        Ok(())
    })?;

    let Some(message) = table::root(&api_version, &kind) else {
        let text = format!("{kind} of {api_version} is not supported in protobuf: send JSON");
        return Err(ApiError::new(svcnet_api::Reason::UnsupportedMediaType, text));
    };

    Ok(Envelope {
        api_version,
        kind,
        message,
        raw,
    })
}

/// The content of a field.
#[derive(Debug, Clone, Copy)]
enum Content<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
}

fn malformed(reason: &str) -> ApiError {
    ApiError::bad_request(format!(
        "the body is not a Kubernetes object in protobuf: {reason}"
    ))
}

fn decode_error(_: prost::DecodeError) -> ApiError {
    malformed("it is truncated or malformed")
}

fn for_each<'a>(
    mut bytes: &'a [u8],
    mut visit: impl FnMut(u32, Content<'a>) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    while !bytes.is_empty() {
        let (number, wire) = decode_key(&mut bytes).map_err(decode_error)?;

        let content = match wire {
            WireType::Varint => Content::Varint(decode_varint(&mut bytes).map_err(decode_error)?),
            WireType::SixtyFourBit => {
                let (head, rest) = bytes
                    .split_first_chunk()
                    .ok_or_else(|| malformed("it is truncated"))?;
                bytes = rest;
                Content::Fixed64(u64::from_le_bytes(*head))
            }
            WireType::LengthDelimited => {
                let length = decode_varint(&mut bytes).map_err(decode_error)?;
                let length = usize::try_from(length).map_err(|_| malformed("a length is out of range"))?;
                let (head, rest) = bytes
                    .split_at_checked(length)
                    .ok_or_else(|| malformed("it is truncated"))?;
                bytes = rest;
                Content::Bytes(head)
            }
            _ => return Err(malformed("it contains a wire type that Kubernetes does not use")),
        };

        visit(number, content)?;
    }

    Ok(())
}

fn message_to_json(
    fields: &'static [Field],
    bytes: &[u8],
    depth: usize,
) -> Result<Map<String, Value>, ApiError> {
    if depth > DEPTH_MAX {
        return Err(malformed("it is nested too deeply"));
    }

    let mut object = Map::new();
    for_each(bytes, |number, content| {
        let Some(field) = fields.iter().find(|field| field.number == number) else {
            return Ok(());
        };

        if field.embedded {
            if let Type::Message(inner) = field.type_
                && let Content::Bytes(bytes) = content
            {
                object.append(&mut message_to_json(table::message(inner), bytes, depth + 1)?);
            }
            return Ok(());
        }

        if field.map {
            let (key, value) = map_entry(field.type_, content, depth)?;
            let map = object
                .entry(field.name)
                .or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(map) = map {
                map.insert(key, value);
            }
        } else if field.repeated {
            let list = object
                .entry(field.name)
                .or_insert_with(|| Value::Array(Vec::new()));
            if let Value::Array(list) = list {
                list.push(value_to_json(field.type_, content, depth)?);
            }
        } else {
            let value = value_to_json(field.type_, content, depth)?;
            let is_omitted = value.is_null() || (field.omits_empty && is_empty(&value));
            if !is_omitted {
                object.insert(field.name.to_string(), value);
            }
        }

        Ok(())
    })?;

    Ok(object)
}

fn map_entry(type_: Type, content: Content<'_>, depth: usize) -> Result<(String, Value), ApiError> {
    let Content::Bytes(entry) = content else {
        return Err(malformed("a map entry is not a message"));
    };

    let mut key = String::new();
    let mut value = None;
    for_each(entry, |number, content| {
        match (number, content) {
            (1, Content::Bytes(text)) => key = scalar::text(text)?,
            (2, content) => value = Some(value_to_json(type_, content, depth)?),
            _ => {}
        }
        Ok(())
    })?;

    let value = match (value, type_) {
        (Some(value), _) => value,
        (None, Type::Message(_) | Type::Strings) => value_to_json(type_, Content::Bytes(&[]), depth)?,
        (None, _) => Value::String(String::new()),
    };
    Ok((key, value))
}

fn value_to_json(type_: Type, content: Content<'_>, depth: usize) -> Result<Value, ApiError> {
    Ok(match (type_, content) {
        (Type::Message(name), Content::Bytes(bytes)) => {
            json_form(name, message_to_json(table::message(name), bytes, depth + 1)?)
        }
        (Type::String, Content::Bytes(bytes)) => scalar::text(bytes)?.into(),
        (Type::Bytes, Content::Bytes(bytes)) => scalar::base64(bytes),
        (Type::Time, Content::Bytes(bytes)) => scalar::time(bytes, scalar::TIME_FORMAT)?,
        (Type::MicroTime, Content::Bytes(bytes)) => scalar::time(bytes, scalar::MICRO_TIME_FORMAT)?,
        (Type::IntOrString, Content::Bytes(bytes)) => scalar::int_or_string(bytes)?,
        (Type::Quantity, Content::Bytes(bytes)) => scalar::quantity(bytes)?,
        (Type::Json, Content::Bytes(bytes)) => scalar::json(bytes)?,
        (Type::Strings, Content::Bytes(bytes)) => scalar::strings(bytes)?,
        (Type::Int32 | Type::Int64, Content::Varint(bits)) => bits.cast_signed().into(),
        (Type::Bool, Content::Varint(bits)) => (bits != 0).into(),
        (Type::Double, Content::Fixed64(bits)) => scalar::double(bits)?,
        _ => return Err(malformed("a field has the wrong wire type")),
    })
}

/// The unions in the schemas of custom resources are one of their members in JSON.
fn json_form(message: &str, mut fields: Map<String, Value>) -> Value {
    let (members, absent) = match message {
        "apiextensions.JSONSchemaPropsOrArray" => (["jSONSchemas", "schema"], Value::Null),
        "apiextensions.JSONSchemaPropsOrBool" => (["schema", "allows"], Value::Bool(false)),
        "apiextensions.JSONSchemaPropsOrStringArray" => (["property", "schema"], Value::Null),
        _ => return Value::Object(fields),
    };

    members
        .into_iter()
        .find_map(|name| fields.remove(name))
        .unwrap_or(absent)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Bool(set) => !set,
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_i64() == Some(0),
        _ => false,
    }
}
