//! The schema of a value of a built-in or custom kind, as far as field ownership depends on it.

use std::fmt::Debug;

use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::registry::by_kind;
use svcnet_api::schema::{SchemaNode, Type};
use svcnet_crd::schema::{Node, Schema};

/// The versions of a custom kind.
pub trait Versions: Debug {
    /// The schema of an API version, if it exists and describes objects of this version without a conversion.
    fn schema_in(&self, api_version: &str) -> Option<&Schema>;
}

#[derive(Clone, Copy)]
pub(crate) enum Shape<'a> {
    BuiltIn(SchemaNode),
    Custom {
        node: Node<'a>,
        /// Whether the value has `apiVersion`, `kind` and `metadata`, whatever its schema says.
        is_resource: bool,
        /// Whether it or an ancestor preserves unknown fields.
        preserves_unknown: bool,
    },
    /// A field that no schema describes.
    Unknown,
}

/// `x-kubernetes-list-type`
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListType {
    Atomic,
    Set,
    Map,
}

impl<'a> Shape<'a> {
    pub(crate) fn root(kind: &Kind, custom: Option<&'a Schema>) -> Option<Self> {
        let Some(node) = custom.map(Schema::root) else {
            return SchemaNode::root(kind).map(Self::BuiltIn);
        };
        Some(Self::Custom {
            node,
            is_resource: true,
            preserves_unknown: node.preserves_unknown_fields(),
        })
    }

    fn nested(self, node: Node<'a>) -> Self {
        let is_inherited = matches!(
            self,
            Self::Custom {
                preserves_unknown: true,
                ..
            }
        );
        Self::Custom {
            node,
            is_resource: node.is_embedded_resource(),
            preserves_unknown: is_inherited || node.preserves_unknown_fields(),
        }
    }

    pub(crate) fn property(self, name: &str) -> Option<Self> {
        match self {
            Self::BuiltIn(node) => node.property(name).map(Self::BuiltIn),
            // All kinds have the same schema for these.
            Self::Custom {
                is_resource: true, ..
            } if matches!(name, "apiVersion" | "kind" | "metadata") => {
                Self::root(by_kind("v1", "ConfigMap")?, None)?.property(name)
            }
            Self::Custom { node, .. } => node.property(name).map(|node| self.nested(node)),
            Self::Unknown => None,
        }
    }

    /// The field with this name, or a map's value.
    pub(crate) fn child(self, name: &str) -> Option<Self> {
        match self {
            Self::BuiltIn(node) => node.child(name).map(Self::BuiltIn),
            Self::Custom {
                node,
                preserves_unknown,
                is_resource,
            } => {
                if let Some(property) = self.property(name) {
                    Some(property)
                } else if let Some(values) = node.additional_properties() {
                    Some(self.nested(values))
                } else if preserves_unknown || (!is_resource && !node.has_properties()) {
                    Some(Self::Unknown)
                } else {
                    None
                }
            }
            Self::Unknown => Some(self),
        }
    }

    pub(crate) fn items(self) -> Option<Self> {
        match self {
            Self::BuiltIn(node) => node.items().map(Self::BuiltIn),
            Self::Custom { node, .. } => node.items().map(|node| self.nested(node)),
            Self::Unknown => None,
        }
    }

    pub(crate) fn type_(self) -> Type {
        match self {
            Self::BuiltIn(node) => node.type_(),
            Self::Custom { node, .. } => match node.type_() {
                // The schema has no `type`, so only validation rejects a list or map (kube-openapi,
                // schemaconv).
                Type::IntOrString => Type::Any,
                // Likewise for any scalar in a string with a format other than `byte`.
                Type::String | Type::Time if node.has_format() => Type::IntOrString,
                other => other,
            },
            Self::Unknown => Type::Any,
        }
    }

    pub(crate) fn list_type(self) -> ListType {
        let name = match self {
            Self::BuiltIn(node) => node.list_type(),
            Self::Custom { node, .. } => node.list_type(),
            Self::Unknown => None,
        };

        match name {
            Some("set") => ListType::Set,
            Some("map") => ListType::Map,
            _ => ListType::Atomic,
        }
    }

    pub(crate) fn list_map_keys(self) -> &'a [String] {
        match self {
            Self::BuiltIn(node) => node.list_map_keys(),
            Self::Custom { node, .. } => node.list_map_keys(),
            Self::Unknown => &[],
        }
    }

    /// Whether this is a map or list that is owned as a whole.
    pub(crate) fn is_atomic(self) -> bool {
        match (self.type_(), self) {
            (Type::List, _) => self.list_type() == ListType::Atomic,
            (Type::Object | Type::Map, Self::BuiltIn(node)) => node.atomic_map(),
            (Type::Object | Type::Map, Self::Custom { node, .. }) => node.atomic_map(),
            _ => false,
        }
    }

    /// The default of a key field of this list's items. Of the built-in kinds, whose schemas omit defaults,
    /// only the `protocol` of ports has one.
    pub(crate) fn key_default(self, name: &str) -> Option<Value> {
        match self {
            Self::Custom { node, .. } => node.items()?.property(name)?.default_value().cloned(),
            _ if name == "protocol" => Some("TCP".into()),
            _ => None,
        }
    }
}
