//! BGP communities, and their names.

use std::collections::BTreeMap;

use serde_json::Value;

use super::parse_optional;
use crate::field::FieldError;
use crate::fields::Field;

pub(super) const FORMAT: &str = "a community such as 65535:65282 or large:1:2:3";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Community {
    /// RFC 1997.
    Standard([u16; 2]),
    /// RFC 8092.
    Large([u32; 3]),
}

/// An entry of a BGPAdvertisement's `communities`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommunityRef {
    Value(Community),
    /// A name from a Community object.
    Alias(String),
}

impl Community {
    pub fn parse(text: &str) -> Option<Self> {
        match text.split(':').collect::<Vec<_>>()[..] {
            [high, low] => {
                let high = high.parse().ok()?;
                let low = low.parse().ok()?;
                Some(Self::Standard([high, low]))
            }
            ["large", first, second, third] => {
                let first = first.parse().ok()?;
                let second = second.parse().ok()?;
                let third = third.parse().ok()?;
                Some(Self::Large([first, second, third]))
            }
            _ => None,
        }
    }
}

impl CommunityRef {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.contains(':') {
            Community::parse(text).map(Self::Value)
        } else {
            Some(Self::Alias(text.to_string()))
        }
    }
}

/// The names that a Community object defines.
pub fn aliases(object: &Value) -> Result<BTreeMap<String, Community>, Vec<FieldError>> {
    let mut aliases = BTreeMap::new();
    let mut errors = Vec::new();

    for alias in Field::of(object, "spec").get("communities").items() {
        let name = alias.get("name");
        let value = alias.get("value");
        for field in [&name, &value] {
            if field.text().is_empty() {
                errors.push(field.required(""));
            }
        }

        let Some(community) = parse_optional(&value, Community::parse, FORMAT, &mut errors) else {
            continue;
        };
        let previous = aliases.insert(name.text().to_string(), community);
        if previous.is_some() {
            errors.push(name.duplicate());
        }
    }

    if errors.is_empty() {
        Ok(aliases)
    } else {
        Err(errors)
    }
}
