//! Parses one value of a JSON document and skips the rest. As a `Value`, a schema takes ten times the memory
//! of its text.

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Segment<'a> {
    Key(&'a str),
    Index(usize),
}

/// The value at `path`, or null.
pub(super) fn pick(document: &[u8], path: &[Segment<'_>]) -> serde_json::Result<Value> {
    Pick(path).deserialize(&mut serde_json::Deserializer::from_slice(document))
}

struct Pick<'a>(&'a [Segment<'a>]);

impl<'de> DeserializeSeed<'de> for Pick<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.0.is_empty() {
            Value::deserialize(deserializer)
        } else {
            deserializer.deserialize_any(self)
        }
    }
}

impl<'de> Visitor<'de> for Pick<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut found = Value::Null;
        while let Some(key) = map.next_key::<String>()? {
            match self.0 {
                [Segment::Key(expected), rest @ ..] if *expected == key => {
                    found = map.next_value_seed(Pick(rest))?;
                }
                _ => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }

        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut found = None;
        for index in 0.. {
            match self.0 {
                [Segment::Index(expected), rest @ ..] if *expected == index => {
                    found = items.next_element_seed(Pick(rest))?;
                }
                _ => {
                    let skipped = items.next_element::<IgnoredAny>()?;
                    if skipped.is_none() {
                        break;
                    }
                }
            }
        }

        Ok(found.unwrap_or_default())
    }
}
