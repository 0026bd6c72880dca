//! Building and reading lists, maps and optionals.

use crate::budget::Meter;
use crate::error::{EvalError, Result, fail};
use crate::functions::Function as F;
use crate::syntax::{Message, Selection};
use crate::types::JSON_PATCH;
use crate::value::{List, Map, Text, Value};

pub(crate) fn select<'a>(
    operand: &Value<'a>,
    field: &str,
    selection: Selection,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    let (target, is_optional) = match operand {
        Value::Optional(inner) => (inner.as_deref(), true),
        other => (Some(other), selection == Selection::Optional),
    };

    let found = match target {
        Some(Value::Map(map)) => map.field(field, meter)?,
        Some(Value::List(_)) => fail!("unsupported index type 'string' in list"),
        _ => None,
    };

    if selection == Selection::Presence {
        return Ok(Value::Bool(found.is_some()));
    }

    // Selecting an absent optional field is free.
    let cost = if is_optional && found.is_none() { 0 } else { 1 };
    meter.charge_cost(cost)?;

    match found {
        _ if is_optional => Ok(Value::optional(found)),
        Some(value) => Ok(value),
        None => fail!("no such key: {field}"),
    }
}

/// Rejects a key whose type cannot index any container, even with `[?key]`.
pub(crate) fn check_key(key: &Value<'_>) -> Result<()> {
    match key {
        Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::String(_) => Ok(()),
        _ => fail!("invalid qualifier type: {}", key.go_type()),
    }
}

pub(super) fn index<'a>(
    container: &Value<'a>,
    key: &Value<'a>,
    is_optional: bool,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    check_key(key)?;

    let found = match container {
        Value::Optional(None) => return Ok(Value::Optional(None)),
        Value::Optional(Some(inner)) => return index(inner, key, true, meter),
        Value::Map(map) => map.get(key, meter)?,
        Value::List(list) => {
            let position = match key {
                Value::Int(position) => i128::from(*position),
                Value::Uint(position) => i128::from(*position),
                Value::Double(position) if position.fract() == 0.0 => *position as i128,
                Value::Double(_) => fail!("unsupported index value {key} in list"),
                _ => fail!("unsupported index type '{}' in list", key.type_name()),
            };

            match usize::try_from(position) {
                Ok(position) if position < list.len() => Some(list.get(position, meter)?),
                _ if is_optional => None,
                _ => fail!("index out of bounds: {position}"),
            }
        }
        _ => None,
    };

    match found {
        _ if is_optional => Ok(Value::optional(found)),
        Some(value) => Ok(value),
        None => fail!("no such key: {key}"),
    }
}

/// The value that an item adds to a list or map literal, if any. An item marked with `?` must be an optional.
fn literal_element(value: Value<'_>, is_optional: bool) -> Result<Option<Value<'_>>> {
    match value {
        _ if !is_optional => Ok(Some(value)),
        Value::Optional(inner) => Ok(inner.as_deref().cloned()),
        _ => fail!("cannot initialize optional element from non-optional value {value}"),
    }
}

pub(crate) fn build_list<'a>(values: Vec<Value<'a>>, optional: &[bool]) -> Result<Value<'a>> {
    let mut items = Vec::with_capacity(values.len());
    for (value, is_optional) in values.into_iter().zip(optional) {
        if let Some(item) = literal_element(value, *is_optional)? {
            items.push(item);
        }
    }

    List::new_value(items)
}

/// Keys and values alternate in `operands`. As in cel-go, the last of several equal keys wins.
pub(crate) fn build_map<'a>(
    operands: Vec<Value<'a>>,
    optional: &[bool],
    meter: &mut Meter,
) -> Result<Value<'a>> {
    meter.charge_items(2)?;
    let mut map = Map::empty();
    for ([key, value], is_optional) in operands.as_chunks().0.iter().zip(optional) {
        if let Some(value) = literal_element(value.clone(), *is_optional)? {
            map.insert(key.clone(), value, meter)?;
        }
    }

    Ok(Value::Map(map))
}

pub(crate) fn build_message<'a>(
    message: &Message,
    values: Vec<Value<'a>>,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    meter.charge_items(2)?;
    let mut map = Map::message(message.type_name.clone());
    for (field, value) in message.fields.iter().zip(values) {
        let Some(value) = literal_element(value, field.is_optional)? else {
            continue;
        };

        let name = &field.name;
        if *message.type_name == *JSON_PATCH && **name != *"value" && value.as_str().is_none() {
            let found = match value {
                Value::Int(_) => "int64",
                Value::Double(_) => "float64",
                other => other.type_name(),
            };
            fail!("unexpected type {found} for JSONPatchType '{name}' field");
        }
        map.insert(Value::String(Text::Shared(name.clone())), value, meter)?;
    }

    Ok(Value::Map(map))
}

/// Adds an item to a list, or a key and a value or the entries of a map to a map.
pub(crate) fn accumulate<'a>(
    mut accumulator: Value<'a>,
    added: Vec<Value<'a>>,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    match (&mut accumulator, &added[..]) {
        (Value::List(list), [item]) => list.push(item.clone(), meter)?,
        (Value::Map(map), [key, value]) => insert_new(map, key, value.clone(), meter)?,
        (Value::Map(map), [Value::Map(entries)]) => {
            for key in entries.keys(meter)? {
                let value = entries.entry(&key, meter)?.unwrap_or(Value::Null);
                insert_new(map, &key, value, meter)?;
            }
        }
        _ => return Err(EvalError::no_overload()),
    }

    Ok(accumulator)
}

fn insert_new<'a>(map: &mut Map<'a>, key: &Value<'a>, value: Value<'a>, meter: &mut Meter) -> Result<()> {
    if !map.insert(key.clone(), value, meter)? {
        fail!("insert failed: key {key} already exists");
    }
    Ok(())
}

pub(super) fn optional<'a>(function: F, arguments: &[Value<'a>], meter: &mut Meter) -> Result<Value<'a>> {
    match (function, arguments) {
        (F::OptionalNone, _) => Ok(Value::Optional(None)),
        (F::OptionalOfNonZero, [value]) if is_zero(value) => Ok(Value::Optional(None)),
        (F::OptionalOf | F::OptionalOfNonZero, [value]) => Value::try_some(value.clone()),
        (F::HasValue, [Value::Optional(inner)]) => Ok(Value::Bool(inner.is_some())),
        (F::OptionalValue, [Value::Optional(Some(value))]) => Ok((**value).clone()),
        (F::OptionalValue, [Value::Optional(None)]) => fail!("optional.none() dereference"),
        (F::First | F::Last, [Value::List(list)]) if list.is_empty() => Ok(Value::Optional(None)),
        (F::First, [Value::List(list)]) => Value::try_some(list.get(0, meter)?),
        (F::Last, [Value::List(list)]) => Value::try_some(list.get(list.len() - 1, meter)?),
        (F::Unwrap, [Value::List(list)]) => unwrap_all(list.to_vec(meter)?),
        _ => Err(EvalError::no_overload()),
    }
}

/// cel-go selects the overload by the first item, and the function checks the others.
fn unwrap_all(items: Vec<Value<'_>>) -> Result<Value<'_>> {
    let mut present = Vec::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        match item {
            Value::Optional(Some(value)) => present.push((*value).clone()),
            Value::Optional(None) => {}
            _ if index == 0 => return Err(EvalError::no_overload()),
            _ => fail!("value {item} is not optional"),
        }
    }

    List::new_value(present)
}

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Duration(0) => true,
        Value::Double(value) => *value == 0.0,
        Value::String(text) => text.is_empty(),
        Value::Bytes(bytes) => bytes.is_empty(),
        // Kubernetes' `unstructuredList` and `unstructuredMap` lack cel-go's trait `Zeroer`.
        Value::List(list) => list.is_empty() && !list.has_schema(),
        Value::Map(map) => map.is_empty() && !map.has_schema(),
        // Go's zero time is the start of the year 1.
        Value::Timestamp(timestamp) => timestamp.plus(-1).is_none(),
        _ => false,
    }
}
