//! Read access to a compiled schema, for server-side apply.

use serde_json::Value;

use crate::shape::{JsonType, ListType, Shape};

/// The type of a value, in a built-in kind or in a custom resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Type {
    /// An object with known fields.
    Object,
    /// An object with arbitrary keys, such as labels.
    Map,
    List,
    String,
    /// Base64-encoded bytes.
    Bytes,
    /// RFC 3339.
    Time,
    Int32,
    Int64,
    Number,
    Boolean,
    IntOrString,
    /// `500m`, `1Gi` or 2.
    Quantity,
    /// `x-kubernetes-preserve-unknown-fields` and managed fields.
    #[default]
    Any,
}

/// The schema of a value within a custom resource.
#[derive(Clone, Copy)]
pub struct Node<'a>(&'a Shape);

impl<'a> Node<'a> {
    pub(crate) fn new(shape: &'a Shape) -> Self {
        Self(shape)
    }

    pub fn property(self, name: &str) -> Option<Self> {
        self.0.property(name).map(Self)
    }

    pub fn has_properties(self) -> bool {
        !self.0.properties.is_empty()
    }

    /// Whether `required` or `minProperties` rules out an empty object.
    pub fn requires_entries(self) -> bool {
        let min = self.0.constraints().properties.min;
        !self.0.required.is_empty() || min.is_some_and(|min| min > 0)
    }

    /// The values of a map.
    pub fn additional_properties(self) -> Option<Self> {
        self.0.values().map(Self)
    }

    /// The items of a list.
    pub fn items(self) -> Option<Self> {
        self.0.items.as_deref().map(Self)
    }

    pub fn type_(self) -> Type {
        match (self.0.type_, &*self.0.constraints().format_name) {
            _ if self.0.is_int_or_string => Type::IntOrString,
            (JsonType::Unspecified, _) => Type::Any,
            (JsonType::Object, _) if self.0.values().is_some() => Type::Map,
            (JsonType::Object, _) => Type::Object,
            (JsonType::Array, _) => Type::List,
            (JsonType::Boolean, _) => Type::Boolean,
            (JsonType::Integer, "int32") => Type::Int32,
            (JsonType::Integer, _) => Type::Int64,
            (JsonType::Number, _) => Type::Number,
            (JsonType::String, "byte") => Type::Bytes,
            (JsonType::String, "date-time") => Type::Time,
            (JsonType::String, _) => Type::String,
        }
    }

    pub fn has_format(self) -> bool {
        !self.0.constraints().format_name.is_empty()
    }

    /// `x-kubernetes-list-type`
    pub fn list_type(self) -> Option<&'a str> {
        self.0.list_type.map(|list_type| match list_type {
            ListType::Atomic => "atomic",
            ListType::Set => "set",
            ListType::Map => "map",
        })
    }

    pub fn list_map_keys(self) -> &'a [String] {
        &self.0.constraints().list_keys
    }

    pub fn atomic_map(self) -> bool {
        self.0.is_atomic_map
    }

    pub fn preserves_unknown_fields(self) -> bool {
        self.0.preserves_unknown
    }

    pub fn is_embedded_resource(self) -> bool {
        self.0.is_embedded
    }

    pub fn is_nullable(self) -> bool {
        self.0.is_nullable
    }

    pub fn default_value(self) -> Option<&'a Value> {
        self.0.default_value()
    }
}
