//! The types of variables and expressions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The name of the type of an apply configuration. Its fields have types such as `Object.spec.containers`.
pub(crate) const OBJECT: &str = "Object";
pub(crate) const JSON_PATCH: &str = "JSONPatch";

/// A type. Cloning is cheap. A declared type also directs how [`crate::Value::typed`] reads JSON.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Type {
    /// Checked at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    /// In JSON, a string of the format `byte`.
    Bytes,
    /// In JSON, a string of the format `duration`.
    Duration,
    /// In JSON, a string of the format `date` or `date-time`.
    Timestamp,
    List(Arc<Type>, ListKind),
    Map(Arc<Type>, Arc<Type>),
    Object(Arc<ObjectType>),
    Optional(Arc<Type>),
    /// The type of a type, such as the result of `type(x)`.
    Type(Arc<Type>),
    Opaque(Opaque),
    /// See [`Type::bounded`].
    Bounded(Arc<Type>, u64),
    /// A type variable of the checker.
    #[doc(hidden)]
    Param(u32),
    /// The type of an expression whose error has been reported.
    #[doc(hidden)]
    Error,
    /// A dyn with this [bound](Type::bounded), which in JSON must be an integer or a string.
    IntOrString(u64),
}

/// The `x-kubernetes-list-type` of a list, which determines what `==` and `+` do if it is their left operand.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum ListKind {
    #[default]
    Atomic,
    /// Order is ignored, and `+` is the union.
    Set,
    /// Order is ignored, and `+` replaces the items that have the same values in these (unescaped)
    /// properties.
    Map(Arc<[String]>),
}

/// An object with declared fields. Object types are equal if their names are.
#[derive(Debug)]
pub struct ObjectType {
    name: String,
    fields: BTreeMap<String, Type>,
    /// Whether it has all other fields too, with the type dyn.
    is_open: bool,
}

/// The types of Kubernetes' libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opaque {
    Url,
    Quantity,
    Ip,
    Cidr,
    Semver,
    Format,
    Authorizer,
    PathCheck,
    GroupCheck,
    ResourceCheck,
    Decision,
}

impl Type {
    /// The name that `type()` returns for the values of this type, if it is known statically.
    pub(crate) fn runtime_name(&self) -> Option<&str> {
        Some(match self {
            Self::Null => "null_type",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::List(..) => "list",
            Self::Map(..) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Object(object) => object.name(),
            Self::Opaque(opaque) => opaque.name(),
            _ => return None,
        })
    }

    /// The type of the variable `authorizer`.
    pub const AUTHORIZER: Self = Self::Opaque(Opaque::Authorizer);
    /// The type of the variable `authorizer.requestResource`.
    pub const RESOURCE_CHECK: Self = Self::Opaque(Opaque::ResourceCheck);

    /// `Object`, the type of an apply configuration. See [`crate::Env::patch_types`].
    pub fn apply_configuration() -> Self {
        Self::open_object(OBJECT)
    }

    /// `JSONPatch`, the type of an operation of a JSON patch. See [`crate::Env::patch_types`].
    pub fn json_patch() -> Self {
        let fields = [
            ("op", Self::String),
            ("path", Self::String),
            ("from", Self::String),
            ("value", Self::Dyn),
        ];
        Self::object(JSON_PATCH, fields.map(|(name, field)| (name.to_owned(), field)))
    }

    pub fn list(items: Self) -> Self {
        Self::list_of_kind(items, ListKind::Atomic)
    }

    pub fn list_of_kind(items: Self, kind: ListKind) -> Self {
        Self::List(Arc::new(items), kind)
    }

    pub fn map(keys: Self, values: Self) -> Self {
        Self::Map(Arc::new(keys), Arc::new(values))
    }

    pub fn optional(value: Self) -> Self {
        Self::Optional(Arc::new(value))
    }

    /// The names of the fields are those that expressions use, that is, the results of [`crate::escape`].
    /// A field such as `__namespace__` can also be selected as `namespace`.
    pub fn object(name: impl Into<String>, fields: impl IntoIterator<Item = (String, Self)>) -> Self {
        let mut object = ObjectType {
            name: name.into(),
            fields: BTreeMap::new(),
            is_open: false,
        };
        for (name, field) in fields {
            object.fields.insert(name, field);
        }

        Self::Object(Arc::new(object))
    }

    /// An object that may have any field.
    pub(crate) fn open_object(name: &str) -> Self {
        Self::Object(Arc::new(ObjectType {
            name: name.to_owned(),
            fields: BTreeMap::new(),
            is_open: true,
        }))
    }

    /// Sets the largest `size()` of a string, bytes, list, map or dyn, which is `MaxElements` in Kubernetes.
    /// Only the cost estimate uses it. As in Kubernetes, a declared type without a bound has the size 0.
    #[must_use]
    pub fn bounded(self, size_max: u64) -> Self {
        match self {
            Self::IntOrString(_) => Self::IntOrString(size_max),
            _ => Self::Bounded(Arc::new(self.unbounded().clone()), size_max),
        }
    }

    /// The type without its outermost bound.
    pub fn unbounded(&self) -> &Self {
        match self {
            Self::Bounded(inner, _) => inner,
            Self::IntOrString(_) => &Self::Dyn,
            other => other,
        }
    }

    /// The bound that [`Type::bounded`] set, or 0.
    pub fn size_max(&self) -> u64 {
        match self {
            Self::Bounded(_, size_max) | Self::IntOrString(size_max) => *size_max,
            _ => 0,
        }
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = &Self> {
        let (first, second) = match self.unbounded() {
            Self::List(inner, _) | Self::Optional(inner) | Self::Type(inner) => (Some(&**inner), None),
            Self::Map(keys, values) => (Some(&**keys), Some(&**values)),
            _ => (None, None),
        };

        first.into_iter().chain(second)
    }

    /// Rebuilds the type from its converted parameters, without a bound or a list kind.
    pub(crate) fn map_parameters(&self, convert: &mut dyn FnMut(&Self) -> Self) -> Self {
        match self.unbounded() {
            Self::List(items, _) => Self::list(convert(items)),
            Self::Map(keys, values) => Self::map(convert(keys), convert(values)),
            Self::Optional(value) => Self::optional(convert(value)),
            Self::Type(inner) => Self::Type(Arc::new(convert(inner))),
            other => other.clone(),
        }
    }

    /// The type without bounds and list kinds, which the checker ignores.
    pub(crate) fn erased(&self) -> Self {
        self.map_parameters(&mut Self::erased)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::IntOrString(_) => "dyn",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "duration",
            Self::Timestamp => "timestamp",
            Self::Error => "!error!",
            Self::Object(object) => &object.name,
            Self::Opaque(opaque) => opaque.name(),
            Self::List(items, _) => return write!(f, "list({items})"),
            Self::Map(keys, values) => return write!(f, "map({keys}, {values})"),
            Self::Optional(value) => return write!(f, "optional_type({value})"),
            Self::Type(inner) => return write!(f, "type({inner})"),
            Self::Bounded(inner, _) => return inner.fmt(f),
            Self::Param(index) => return write!(f, "_var{index}"),
        })
    }
}

impl ObjectType {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Looks up a field by the name that an expression uses.
    pub fn field(&self, name: &str) -> Option<&Type> {
        match self.fields.get(name) {
            None if self.is_open => Some(&Type::Dyn),
            None if crate::escape::is_reserved(name) => self.fields.get(&format!("__{name}__")),
            found => found,
        }
    }
}

impl PartialEq for ObjectType {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Opaque {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Url => "kubernetes.URL",
            Self::Quantity => "kubernetes.Quantity",
            Self::Ip => "net.IP",
            Self::Cidr => "net.CIDR",
            Self::Semver => "kubernetes.Semver",
            Self::Format => "kubernetes.NamedFormat",
            Self::Authorizer => "kubernetes.authorization.Authorizer",
            Self::PathCheck => "kubernetes.authorization.PathCheck",
            Self::GroupCheck => "kubernetes.authorization.GroupCheck",
            Self::ResourceCheck => "kubernetes.authorization.ResourceCheck",
            Self::Decision => "kubernetes.authorization.Decision",
        }
    }
}
