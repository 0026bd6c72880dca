//! The keys of maps.

use std::net::IpAddr;
use std::rc::Rc;

use super::{Extension, Text, Value};
use crate::budget::Meter;
use crate::error::{INTERNAL_ERROR, Result, fail};

/// A scalar, such that equal values have equal keys: `1`, `1u` and `1.0` are the same.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key<'a> {
    Null,
    Bool(bool),
    Integer(i128),
    Fraction(u64),
    String(Text<'a>),
    Duration(i64),
    Timestamp(i128),
}

impl<'a> Key<'a> {
    pub(crate) fn of(value: &Value<'a>, meter: &mut Meter) -> Result<Option<Self>> {
        Ok(Some(match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Integer((*value).into()),
            Value::Uint(value) => Self::Integer((*value).into()),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 1e38 => {
                Self::Integer(*value as i128)
            }
            Value::Double(value) => Self::Fraction(value.to_bits()),
            Value::String(text) => {
                // A lookup compares the key several times.
                meter.charge_work(text.len() / 2)?;
                Self::String(text.clone())
            }
            Value::Duration(nanoseconds) => Self::Duration(*nanoseconds),
            Value::Timestamp(timestamp) => Self::Timestamp(timestamp.nanoseconds()),
            _ => return Ok(None),
        }))
    }
}

/// Any value as a key. cel-go keeps entries in a Go map, so Go's `==` decides which keys are the same.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MapKey<'a> {
    Scalar(Key<'a>),
    Ip(IpAddr),
    Cidr(ipnet::IpNet),
    Type(&'static str),
    NoValue,
    /// A value that is a pointer in Go, and so equals only itself. The entry keeps it alive.
    Address(usize),
}

impl<'a> MapKey<'a> {
    pub(super) fn of(value: &Value<'a>, meter: &mut Meter) -> Result<Self> {
        Ok(match value {
            Value::Type(name) => Self::Type(name),
            Value::Optional(None) => Self::NoValue,
            Value::Optional(Some(inner)) => Self::Address(Rc::as_ptr(inner).addr()),
            Value::List(list) => Self::Address(list.address()),
            Value::Map(map) => Self::Address(map.address()),
            Value::Extension(extension) => match **extension {
                Extension::Ip(ip) => Self::Ip(ip),
                Extension::Cidr(cidr) => Self::Cidr(cidr),
                Extension::Semver(_) => return unhashable("cel.Semver"),
                Extension::Format(_) => return unhashable("cel.Format"),
                _ => Self::Address(Rc::as_ptr(extension).addr()),
            },
            _ => match Key::of(value, meter)? {
                Some(key) => Self::Scalar(key),
                None => return unhashable(value.go_type()),
            },
        })
    }
}

fn unhashable<T>(go_type: &str) -> Result<T> {
    fail!("{INTERNAL_ERROR}runtime error: hash of unhashable type {go_type}")
}
