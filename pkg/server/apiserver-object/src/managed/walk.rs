//! Finds the fields of a value: scalars, the items of lists with keys, and atomic values, which are owned as
//! a whole (structured-merge-diff, typed/tofieldset.go, validate.go).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Map, Value};
use svcnet_api::schema::Type;

use super::path::{Path, PathElement, PathElementError};
use super::set::Set;
use super::shape::{ListType, Shape};

/// How a value is owned and merged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergeType {
    /// As a whole: scalars, atomic lists and maps.
    Leaf,
    /// Key by key.
    Map,
    /// Item by item.
    List,
}

/// The merge type of these values, which have the same path. Without a schema the values decide
/// (`__untyped_deduced_`): maps are merged by key, lists are atomic.
pub(crate) fn merge_type(schema: Option<Shape>, values: [Option<&Value>; 2]) -> MergeType {
    match schema.map(Shape::type_) {
        None | Some(Type::Any) if are_maps(values) => MergeType::Map,
        _ if schema.is_some_and(Shape::is_atomic) => MergeType::Leaf,
        Some(Type::Object | Type::Map) => MergeType::Map,
        Some(Type::List) => MergeType::List,
        _ => MergeType::Leaf,
    }
}

/// Whether there is a map, and no other value but null.
fn are_maps(values: [Option<&Value>; 2]) -> bool {
    let mut present = values
        .into_iter()
        .flatten()
        .filter(|value| !value.is_null())
        .peekable();
    present.peek().is_some() && present.all(Value::is_object)
}

/// The entries of a map that is not empty.
pub(crate) fn entries(value: Option<&Value>) -> Option<&Map<String, Value>> {
    value
        .and_then(Value::as_object)
        .filter(|fields| !fields.is_empty())
}

/// The items of a list; none for any other value.
pub(crate) fn items(value: Option<&Value>) -> &[Value] {
    value
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default()
}

/// The path element of an item of an associative list.
pub(crate) fn element_of(list: Option<Shape>, item: &Value) -> Result<PathElement, PathElementError> {
    match list {
        Some(list) if list.list_type() == ListType::Map => PathElement::keyed(list, item),
        _ => PathElement::of_set(item),
    }
}

/// The items of a list by their path elements. Items without one are left out.
pub(crate) fn index_items<'a>(
    list: Option<Shape>,
    items: &'a [Value],
) -> BTreeMap<PathElement, Vec<&'a Value>> {
    let mut found: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
    for item in items {
        if let Ok(element) = element_of(list, item) {
            found.entry(element).or_default().push(item);
        }
    }
    found
}

/// All fields of an object.
pub(crate) fn fields_of(object: &Value, schema: Option<Shape>) -> Set {
    let mut found = Set::default();
    collect_fields(object, schema, &mut Path::default(), &mut found);
    found
}

fn collect_fields(value: &Value, schema: Option<Shape>, path: &mut Path, found: &mut Set) {
    match merge_type(schema, [Some(value), None]) {
        MergeType::Leaf => found.insert(path),
        MergeType::Map => {
            for (name, value) in entries(Some(value)).into_iter().flatten() {
                let child_schema = schema.and_then(|s| s.child(name));
                path.with_element(PathElement::Field(name.clone()), |path| {
                    collect_fields(value, child_schema, path, found);
                    // The keys of maps are owned along with their values, struct fields only if they are
                    // empty.
                    let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                    if empty || schema.and_then(|s| s.property(name)).is_none() {
                        found.insert(path);
                    }
                });
            }
        }
        MergeType::List => {
            let child_schema = schema.and_then(Shape::items);
            for (element, duplicates) in index_items(schema, items(Some(value))) {
                path.with_element(element, |path| {
                    // Items with the same key are owned together.
                    if let [only] = duplicates[..] {
                        collect_fields(only, child_schema, path, found);
                    }
                    found.insert(path);
                });
            }
        }
    }
}

/// Messages up to a total length. Each repeats its path, which may be long.
#[derive(Default)]
struct Errors {
    messages: Vec<String>,
    bytes: usize,
}

impl Errors {
    fn push(&mut self, message: fmt::Arguments<'_>) {
        if self.bytes < super::MESSAGE_BYTES_MAX {
            let message = message.to_string();
            self.bytes += message.len();
            self.messages.push(message);
        }
    }
}

/// The schema violations of a configuration, with structured-merge-diff's messages.
pub(crate) fn validate(object: &Value, schema: Option<Shape>) -> Vec<String> {
    let mut errors = Errors::default();
    check(object, schema, &mut Path::default(), &mut errors);
    errors.messages
}

/// The results of [`validate`] as one message.
pub(crate) fn describe(errors: &[String]) -> String {
    match errors {
        [only] => only.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    }
}

fn check(value: &Value, schema: Option<Shape>, path: &mut Path, errors: &mut Errors) {
    let Some(schema) = schema else {
        return;
    };
    if schema.type_() == Type::Any || value.is_null() {
        return;
    }

    match (schema.type_(), value) {
        (Type::Object | Type::Map, Value::Object(fields)) => {
            for (name, value) in fields {
                path.with_element(PathElement::Field(name.clone()), |path| {
                    match schema.child(name) {
                        Some(child_schema) => check(value, Some(child_schema), path, errors),
                        None => errors.push(format_args!("{path}: field not declared in schema")),
                    }
                });
            }
        }
        (Type::List, Value::Array(items)) => check_list(items, schema, path, errors),
        (Type::Object | Type::Map, other) => {
            errors.push(format_args!("{path}: expected map, got &{{{}}}", go_text(other)))
        }
        (Type::List, other) => {
            errors.push(format_args!("{path}: expected list, got &{{{}}}", go_text(other)))
        }
        (type_, value) => {
            if let Some(message) = scalar_type_error(type_, value) {
                errors.push(format_args!("{path}: {message}"));
            }
        }
    }
}

fn check_list(items: &[Value], schema: Shape, path: &mut Path, errors: &mut Errors) {
    let associative = schema.list_type() != ListType::Atomic;
    let mut seen = BTreeSet::new();
    for (index, item) in items.iter().enumerate() {
        let element = if associative {
            match element_of(Some(schema), item) {
                Ok(element) => element,
                Err(error) => {
                    errors.push(format_args!("{path}: element {index}: {error}"));
                    continue;
                }
            }
        } else {
            PathElement::Index(i64::try_from(index).unwrap_or_default())
        };

        if !seen.insert(element.clone()) {
            errors.push(format_args!("{path}: duplicate entries for key {element}"));
            continue;
        }
        path.with_element(element, |path| check(item, schema.items(), path, errors));
    }
}

/// The error message for a scalar of the wrong type, with the value in Go's notation.
fn scalar_type_error(type_: Type, value: &Value) -> Option<String> {
    match type_ {
        Type::Int32 | Type::Int64 | Type::Number if !value.is_number() => {
            Some(format!("expected numeric (int or float), got {}", go_type(value)))
        }
        Type::String | Type::Bytes | Type::Time if !value.is_string() => Some(format!(
            "expected string, got &value.valueUnstructured{{Value:{}}}",
            go_syntax(value)
        )),
        Type::Boolean if !value.is_boolean() => {
            Some(format!("expected boolean, got &{{{}}}", go_text(value)))
        }
        Type::IntOrString | Type::Quantity if value.is_object() || value.is_array() => {
            Some(format!("expected any scalar, got &{{{}}}", go_text(value)))
        }
        _ => None,
    }
}

/// The type of a value in the format of Go's `%T`.
pub(crate) fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if !number.is_i64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

/// A value in the format of Go's `%#v`.
fn go_syntax(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(go_syntax).collect();
            format!("[]interface {{}}{{{}}}", items.join(", "))
        }
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(k, v)| format!("{k:?}:{}", go_syntax(v)))
                .collect();
            format!("map[string]interface {{}}{{{}}}", fields.join(", "))
        }
        Value::Null => "interface {}(nil)".to_string(),
        scalar => scalar.to_string(),
    }
}

/// A value in the format of Go's `%v`.
pub(crate) fn go_text(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(go_text).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(k, v)| format!("{k}:{}", go_text(v)))
                .collect();
            format!("map[{}]", fields.join(" "))
        }
        Value::String(text) => text.clone(),
        Value::Null => "<nil>".to_string(),
        other => other.to_string(),
    }
}
