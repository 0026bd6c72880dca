//! The [weight](crate::weight) of a protobuf body.

use svcnet_api::{ApiError, Reason};

use super::table::{self, Field, Type};
use super::{Content, DEPTH_MAX, for_each, malformed, open_envelope};
use crate::weight::{Weigher, WeightLimitExceeded};

/// The weight of the decoded body. Stops counting once it exceeds `max`. A malformed body is counted as far
/// as the decoder would read it.
pub fn weight(body: &[u8], max: usize) -> usize {
    let mut weigher = Weigher::new(max);
    if let Ok(envelope) = open_envelope(body) {
        _ = add_message(&mut weigher, envelope.message, envelope.raw, 0);
    }
    weigher.weight()
}

fn limit_error(_: WeightLimitExceeded) -> ApiError {
    ApiError::new(Reason::RequestEntityTooLarge, "too heavy")
}

/// Returns the number of fields that the message sets.
fn add_message(
    weigher: &mut Weigher,
    fields: &'static [Field],
    bytes: &[u8],
    depth: usize,
) -> Result<usize, ApiError> {
    if depth > DEPTH_MAX {
        return Err(malformed("it is nested too deeply"));
    }

    let mut entries = 0;
    // Assumes that the elements of a list or map are adjacent. Otherwise the weight is overestimated.
    let mut previous = None;
    let mut index = 0;
    for_each(bytes, |number, content| {
        let Some(field) = fields.iter().find(|field| field.number == number) else {
            return Ok(());
        };
        let is_collection = field.map || field.repeated;
        // Go sends the fields that are not set too, and the decoder drops them.
        if !is_collection && field.omits_empty && matches!(content, Content::Varint(0) | Content::Bytes([])) {
            return Ok(());
        }

        if previous == Some(number) {
            index += 1;
        } else {
            weigher.entry(entries, field.name.len()).map_err(limit_error)?;
            entries += 1;
            previous = Some(number);
            index = 0;
        }

        if field.map {
            return add_map_entry(weigher, field.type_, content, index, depth);
        }

        let is_empty = add_value(weigher, field.type_, content, depth)?;
        if field.repeated {
            weigher.item(index).map_err(limit_error)?;
            if is_empty {
                weigher.empty_item().map_err(limit_error)?;
            }
        }
        Ok(())
    })?;
    Ok(entries)
}

fn add_map_entry(
    weigher: &mut Weigher,
    type_: Type,
    content: Content<'_>,
    index: usize,
    depth: usize,
) -> Result<(), ApiError> {
    let Content::Bytes(entry) = content else {
        return Ok(());
    };

    let mut key_length = 0;
    let mut has_value = false;
    for_each(entry, |number, content| {
        match (number, content) {
            (1, Content::Bytes(key)) => key_length = key.len(),
            (2, content) => {
                has_value = true;
                add_value(weigher, type_, content, depth)?;
            }
            _ => {}
        }
        Ok(())
    })?;

    if !has_value {
        weigher.string(0).map_err(limit_error)?;
    }
    weigher.entry(index, key_length).map_err(limit_error)
}

/// Returns whether the value is a message without fields.
fn add_value(
    weigher: &mut Weigher,
    type_: Type,
    content: Content<'_>,
    depth: usize,
) -> Result<bool, ApiError> {
    match (type_, content) {
        (Type::Message(name), Content::Bytes(bytes)) => {
            return Ok(add_message(weigher, table::message(name), bytes, depth + 1)? == 0);
        }
        (Type::Json, Content::Bytes(bytes)) => for_each(bytes, |_, content| match content {
            Content::Bytes(json) => weigher.json(json).map_err(limit_error),
            _ => Ok(()),
        })?,
        (Type::Strings, Content::Bytes(bytes)) => for_each(bytes, |_, content| {
            add_value(weigher, Type::String, content, depth).map(drop)
        })?,
        // In Base64.
        (Type::Bytes, Content::Bytes(bytes)) => weigher.string(bytes.len() / 3 * 4).map_err(limit_error)?,
        (_, Content::Bytes(bytes)) => weigher.string(bytes.len()).map_err(limit_error)?,
        _ => weigher.number().map_err(limit_error)?,
    }

    Ok(false)
}
