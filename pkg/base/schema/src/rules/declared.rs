//! The CEL type of a schema, with the size bounds for cost estimates (`SchemaDeclType` in Kubernetes).

use std::collections::HashSet;

use svcnet_cel::{ListKind, Type, escape};

use crate::shape::{DeclType, JsonType, ListType, META_FIELDS, Shape};

/// The size of the largest request, which bounds everything that a schema does not.
pub(crate) const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// The size of the largest string or list, without the enclosing quotes or brackets.
const CONTENT_BYTES_MAX: u64 = REQUEST_BYTES_MAX - 2;
/// Object types are named after their paths. Beyond this length they are numbered.
const NAME_BYTES_MAX: usize = 256;

/// Returns the CEL type of a schema, or `None` if rules cannot access such values.
pub(super) fn declare(shape: &Shape, is_root: bool) -> Option<DeclType> {
    DeclTypeBuilder::default().declare(shape, "selfType", is_root)
}

#[derive(Default)]
struct DeclTypeBuilder {
    long_names: usize,
}

impl DeclTypeBuilder {
    fn declare(&mut self, shape: &Shape, name: &str, is_root: bool) -> Option<DeclType> {
        let constraints = shape.constraints();
        Some(match (shape.type_, shape.values()) {
            _ if shape.is_int_or_string => {
                let size_max = string_bytes_max(shape).unwrap_or(CONTENT_BYTES_MAX);
                DeclType::new(Type::IntOrString(size_max), 1)
            }
            (JsonType::Unspecified, _) => return None,
            (JsonType::Boolean, _) => DeclType::new(Type::Bool, 4),
            (JsonType::Integer, _) => DeclType::new(Type::Int, 1),
            (JsonType::Number, _) => DeclType::new(Type::Double, 1),
            (JsonType::String, _) => declare_string(shape),

            (JsonType::Array, _) => {
                let items = self.declare_child(shape.items.as_deref()?, name, "@idx")?;
                let count_max = CONTENT_BYTES_MAX / (items.json_bytes_min + 1);
                let kind = match shape.list_type {
                    Some(ListType::Set) => ListKind::Set,
                    Some(ListType::Map) => ListKind::Map(constraints.list_keys.to_vec().into()),
                    _ => ListKind::Atomic,
                };
                let size_max = constraints.items.limit().unwrap_or(count_max);
                DeclType::new(Type::list_of_kind(items.type_, kind).bounded(size_max), 2)
            }

            (JsonType::Object, Some(values)) => {
                let values = self.declare_child(values, name, "@elem")?;
                // Each entry has a key of two characters in quotes, a colon and a comma.
                let count_max = CONTENT_BYTES_MAX / (values.json_bytes_min + 6);
                let size_max = constraints.properties.limit().unwrap_or(count_max);
                DeclType::new(Type::map(Type::String, values.type_).bounded(size_max), 2)
            }

            (JsonType::Object, None) => self.declare_object(shape, name, is_root || shape.is_embedded),
        })
    }

    fn declare_child(&mut self, shape: &Shape, parent: &str, field: &str) -> Option<DeclType> {
        let name = if parent.len() + field.len() < NAME_BYTES_MAX {
            format!("{parent}.{field}")
        } else {
            self.long_names += 1;
            format!("selfType{}", self.long_names)
        };

        self.declare(shape, &name, false)
    }

    fn declare_object(&mut self, shape: &Shape, name: &str, is_resource: bool) -> DeclType {
        let adds_meta = is_resource && !specifies_meta(shape);
        let mut object = ObjectBuilder::new(shape);

        for (property, child) in &shape.properties {
            if adds_meta && META_FIELDS.contains(&&**property) {
                continue;
            }
            let escaped = escape(property).unwrap_or_default();
            if let Some(declared) = self.declare_child(child, name, &escaped) {
                object.add(property, declared, child.default_value().is_some());
            }
        }

        if adds_meta {
            let text = Type::String.bounded(CONTENT_BYTES_MAX);
            let names = ["name", "generateName"].map(|field| (field.to_string(), text.clone()));
            let metadata = Type::object(format!("{name}.metadata"), names);
            for (property, type_) in META_FIELDS.into_iter().zip([text.clone(), text, metadata]) {
                object.add(property, DeclType::new(type_, 2), false);
            }
        }

        DeclType::new(Type::object(name, object.fields), object.json_bytes_min)
    }
}

/// Collects the fields of an object type, and the size of its smallest value.
struct ObjectBuilder<'a> {
    required: HashSet<&'a str>,
    fields: Vec<(String, Type)>,
    json_bytes_min: u64,
}

impl<'a> ObjectBuilder<'a> {
    fn new(shape: &'a Shape) -> Self {
        Self {
            required: shape.required.iter().map(String::as_str).collect(),
            fields: Vec::new(),
            json_bytes_min: 2,
        }
    }

    fn add(&mut self, property: &str, declared: DeclType, has_default: bool) {
        if self.required.contains(property) && !has_default {
            self.json_bytes_min += property.len() as u64 + declared.json_bytes_min + 4;
        }
        if let Some(escaped) = escape(property) {
            self.fields.push((escaped.into_owned(), declared.type_));
        }
    }
}

/// Whether a resource's schema has all the fields that rules can always access.
fn specifies_meta(shape: &Shape) -> bool {
    let Some(metadata) = shape.property("metadata") else {
        return false;
    };

    has_string(shape, "apiVersion")
        && has_string(shape, "kind")
        && has_string(metadata, "name")
        && has_string(metadata, "generateName")
}

fn has_string(object: &Shape, name: &str) -> bool {
    object
        .property(name)
        .is_some_and(|field| field.type_ == JsonType::String)
}

/// The sizes are those of k8s.io/apiserver, pkg/cel/limits.go.
fn declare_string(shape: &Shape) -> DeclType {
    let constraints = shape.constraints();
    match &*constraints.format_name {
        "byte" => DeclType::new(
            Type::Bytes.bounded(constraints.length.limit().unwrap_or(CONTENT_BYTES_MAX)),
            2,
        ),
        "duration" => DeclType::new(Type::Duration.bounded(32), 3),
        "date" => DeclType::new(Type::Timestamp.bounded(12), 12),
        "date-time" => DeclType::new(Type::Timestamp.bounded(32), 21),
        _ => {
            let longest_allowed = constraints
                .allowed
                .iter()
                .map(|entry| entry.as_str().map_or(0, str::len) as u64)
                .max();
            let size_max = string_bytes_max(shape).or(longest_allowed);
            DeclType::new(Type::String.bounded(size_max.unwrap_or(CONTENT_BYTES_MAX)), 2)
        }
    }
}

/// `maxLength` counts characters, of up to four bytes each.
fn string_bytes_max(shape: &Shape) -> Option<u64> {
    shape
        .constraints()
        .length
        .limit()
        .map(|length| length.saturating_mul(4))
}
