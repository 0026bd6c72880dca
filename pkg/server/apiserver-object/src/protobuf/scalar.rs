//! Types that are messages in protobuf, and scalars in JSON.

use base64::Engine as _;
use jiff::Timestamp;
use serde_json::Value;
use svcnet_api::ApiError;

use super::{Content, for_each, malformed};

pub(super) const TIME_FORMAT: &str = "%Y-%m-%dT%H:%M:%SZ";
pub(super) const MICRO_TIME_FORMAT: &str = "%Y-%m-%dT%H:%M:%S.%6fZ";

pub(super) fn text(bytes: &[u8]) -> Result<String, ApiError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| malformed("a string is not valid UTF-8"))
}

pub(super) fn base64(bytes: &[u8]) -> Value {
    base64::engine::general_purpose::STANDARD.encode(bytes).into()
}

pub(super) fn double(bits: u64) -> Result<Value, ApiError> {
    serde_json::Number::from_f64(f64::from_bits(bits))
        .map(Value::Number)
        .ok_or_else(|| malformed("a number is not finite"))
}

/// `Time` and `MicroTime`: seconds and nanoseconds since the epoch. Null if both are absent.
pub(super) fn time(bytes: &[u8], format: &str) -> Result<Value, ApiError> {
    let mut seconds = 0;
    let mut nanos = 0;
    for_each(bytes, |number, content| {
        match (number, content) {
            (1, Content::Varint(bits)) => seconds = bits.cast_signed(),
            (2, Content::Varint(bits)) => nanos = bits.cast_signed(),
            _ => {}
        }
        Ok(())
    })?;

    if seconds == 0 && nanos == 0 {
        return Ok(Value::Null);
    }

    let nanos = i32::try_from(nanos).map_err(|_| malformed("a timestamp is out of range"))?;
    let time = Timestamp::new(seconds, nanos).map_err(|_| malformed("a timestamp is out of range"))?;

    Ok(time.strftime(format).to_string().into())
}

/// `IntOrString`: type 0 is a number, type 1 a name.
pub(super) fn int_or_string(bytes: &[u8]) -> Result<Value, ApiError> {
    let mut kind = 0;
    let mut number_value = 0;
    let mut text_value = String::new();
    for_each(bytes, |number, content| {
        match (number, content) {
            (1, Content::Varint(bits)) => kind = bits,
            (2, Content::Varint(bits)) => number_value = bits.cast_signed(),
            (3, Content::Bytes(bytes)) => text_value = text(bytes)?,
            _ => {}
        }
        Ok(())
    })?;

    Ok(match kind {
        0 => number_value.into(),
        _ => text_value.into(),
    })
}

/// `Quantity`: its string form.
pub(super) fn quantity(bytes: &[u8]) -> Result<Value, ApiError> {
    Ok(text(first_field(bytes)?)?.into())
}

/// `FieldsV1`, `RawExtension` and `JSON`: JSON in field 1.
pub(super) fn json(bytes: &[u8]) -> Result<Value, ApiError> {
    match first_field(bytes)? {
        [] => Ok(Value::Null),
        json => serde_json::from_slice(json).map_err(|_| malformed("an embedded object is not JSON")),
    }
}

/// `ExtraValue`: strings in field 1.
pub(super) fn strings(bytes: &[u8]) -> Result<Value, ApiError> {
    let mut strings = Vec::new();
    for_each(bytes, |number, content| {
        if number == 1
            && let Content::Bytes(bytes) = content
        {
            strings.push(text(bytes)?);
        }
        Ok(())
    })?;
    Ok(strings.into())
}

fn first_field(bytes: &[u8]) -> Result<&[u8], ApiError> {
    let mut first = &[][..];
    for_each(bytes, |number, content| {
        if number == 1
            && let Content::Bytes(bytes) = content
        {
            first = bytes;
        }
        Ok(())
    })?;
    Ok(first)
}
