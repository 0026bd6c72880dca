//! Run-time values. They borrow JSON, and convert only the parts that an expression reads.

mod compare;
mod json;
mod key;
mod list;
mod map;
mod patch;

use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use compare::{concatenate, equal, lenient_order, order};
pub use list::List;
pub use map::{Fields, Map};

use crate::authorizer::{AccessRequest, Authorizer, Decision};
use crate::error::{EvalError, Result};
use crate::scalar::{Format, Quantity, Semver, Timestamp, Url};
use crate::types::Opaque;

/// A value. Cloning is cheap. It is not `Send`: extract the result before the next `await`.
#[derive(Clone)]
#[non_exhaustive]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(List<'a>),
    /// A map or an object.
    Map(Map<'a>),
    Optional(Option<Rc<Value<'a>>>),
    /// A type, by name.
    Type(&'static str),
    Extension(Rc<Extension<'a>>),
}

/// A string, which dereferences to `str`.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

/// A value of one of Kubernetes' libraries.
pub enum Extension<'a> {
    Url(Url),
    Quantity(Quantity),
    Ip(IpAddr),
    Cidr(ipnet::IpNet),
    Semver(Semver),
    Format(Format),
    /// An authorizer, or one of the checks that are derived from it.
    Check(Opaque, &'a dyn Authorizer, AccessRequest),
    Decision(Decision),
}

/// The most levels of lists, maps and optionals that an evaluation may build. Comparing and dropping them
/// recurses.
const DEPTH_MAX: u8 = 64;

impl<'a> Value<'a> {
    /// `optional.of(value)` or `optional.none()`, as for `oldSelf` with `optionalOldSelf`.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Rc::new))
    }

    /// An object whose fields are computed when they are selected, such as `variables`.
    pub fn lazy(fields: Rc<dyn Fields<'a> + 'a>) -> Self {
        Self::Map(Map::lazy(fields))
    }

    /// The value of `authorizer`.
    pub fn authorizer(authorizer: &'a dyn Authorizer) -> Self {
        Extension::Check(Opaque::Authorizer, authorizer, AccessRequest::default()).into()
    }

    /// The value of `authorizer.requestResource`.
    pub fn resource_check(authorizer: &'a dyn Authorizer, request: AccessRequest) -> Self {
        Extension::Check(Opaque::ResourceCheck, authorizer, request).into()
    }

    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Self::Bool(value) => Some(*value),
            _ => None,
        }
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// The name of the value's type, as `type()` returns it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Extension(extension) => extension.opaque().name(),
        }
    }

    /// An optional with this value, unless that nests too deeply.
    pub(crate) fn try_some(value: Self) -> Result<Self> {
        value.enclosing_depth()?;
        Ok(Self::optional(Some(value)))
    }

    /// The name of cel-go's type, which some of its messages contain.
    pub(crate) fn go_type(&self) -> &'static str {
        match self {
            Self::Null => "types.Null",
            Self::Bool(_) => "types.Bool",
            Self::Int(_) => "types.Int",
            Self::Uint(_) => "types.Uint",
            Self::Double(_) => "types.Double",
            Self::String(_) => "types.String",
            Self::Bytes(_) => "types.Bytes",
            other => other.type_name(),
        }
    }

    /// The value within any number of optionals.
    pub(crate) fn innermost(&self) -> &Self {
        match self {
            Self::Optional(Some(value)) => value.innermost(),
            other => other,
        }
    }

    pub(crate) fn extension(&self) -> Option<&Extension<'a>> {
        match self {
            Self::Extension(extension) => Some(extension),
            _ => None,
        }
    }

    /// The size that determines the cost of an operation.
    pub(crate) fn size(&self) -> u64 {
        let size = match self.innermost() {
            Self::String(text) => text.chars().count(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            _ => 1,
        };
        size as u64
    }

    pub(crate) fn may_own_memory(&self) -> bool {
        match self {
            Self::String(text) => matches!(text, Text::Shared(_)),
            Self::Bytes(_) | Self::List(_) | Self::Map(_) | Self::Optional(Some(_)) | Self::Extension(_) => {
                true
            }
            _ => false,
        }
    }

    /// The bytes that a new value allocates, excluding its text or items. Functions account for those
    /// themselves.
    pub(crate) fn header_bytes(&self) -> usize {
        // Two reference counts, and the rounding of the allocator.
        const OVERHEAD: usize = 32;
        match self {
            Self::Extension(extension) => OVERHEAD + size_of::<Extension<'_>>() + extension.bytes(),
            Self::Optional(Some(_)) => OVERHEAD + size_of::<Self>(),
            Self::String(Text::Shared(_)) | Self::Bytes(_) => OVERHEAD,
            _ => 0,
        }
    }

    /// The depth of a container that holds this value.
    pub(crate) fn enclosing_depth(&self) -> Result<u8> {
        let depth = match self {
            Self::List(list) => list.depth(),
            Self::Map(map) => map.depth(),
            Self::Optional(Some(value)) => value.enclosing_depth()?,
            _ => 0,
        };

        if depth >= DEPTH_MAX {
            return Err(EvalError::new("value is nested too deeply"));
        }
        Ok(depth + 1)
    }
}

impl Extension<'_> {
    pub(crate) fn opaque(&self) -> Opaque {
        match self {
            Self::Url(_) => Opaque::Url,
            Self::Quantity(_) => Opaque::Quantity,
            Self::Ip(_) => Opaque::Ip,
            Self::Cidr(..) => Opaque::Cidr,
            Self::Semver(_) => Opaque::Semver,
            Self::Format(_) => Opaque::Format,
            Self::Check(opaque, ..) => *opaque,
            Self::Decision(_) => Opaque::Decision,
        }
    }

    /// The size of the parts that have no fixed size, which any function may read or copy.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Url(url) => url.bytes(),
            Self::Quantity(quantity) => quantity.digits(),
            Self::Semver(version) => version.bytes(),
            Self::Check(_, _, request) => request.bytes(),
            Self::Decision(decision) => {
                decision.reason.len() + decision.error.as_ref().map_or(0, String::len)
            }
            Self::Ip(_) | Self::Cidr(..) | Self::Format(_) => 0,
        }
    }
}

/// Shows scalars as Go does, and only the type of other values, which can be arbitrarily large.
impl std::fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bool(value) => write!(f, "{value}"),
            Self::Int(value) => write!(f, "{value}"),
            Self::Uint(value) => write!(f, "{value}"),
            Self::Double(value) => f.write_str(&crate::scalar::format_double(*value)),
            Self::String(text) => f.write_str(text),
            other => f.write_str(other.type_name()),
        }
    }
}

impl std::fmt::Debug for Value<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::String(Text::Borrowed(text))
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::String(Text::Shared(text.into()))
    }
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl<'a> From<Extension<'a>> for Value<'a> {
    fn from(extension: Extension<'a>) -> Self {
        Self::Extension(Rc::new(extension))
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Text<'_> {}

impl PartialOrd for Text<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (**self).cmp(other)
    }
}

impl std::hash::Hash for Text<'_> {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}
