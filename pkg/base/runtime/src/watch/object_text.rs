//! Copies a watched object from a deserializer to JSON text, without building a tree.
//!
//! `RawValue` would be simpler, but fails if the object precedes the type of its event. It would also keep
//! the managed fields, which no role reads, and which take most of the time to decode an object.

use std::fmt;

use serde::Serialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Enough for most objects, so that the text is rarely moved while it grows.
const INITIAL_CAPACITY: usize = 4096;

#[derive(Debug)]
pub(super) struct ObjectText {
    pub(super) json: Box<str>,
    pub(super) resource_version: Option<String>,
}

struct Output {
    json: Vec<u8>,
    resource_version: Option<String>,
}

/// The position of a value in the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Root,
    Metadata,
    ResourceVersion,
    Other,
}

/// Copies one value.
struct Copier<'a> {
    output: &'a mut Output,
    position: Position,
}

impl ObjectText {
    /// `deserializer` must parse JSON text.
    pub(super) fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut output = Output {
            json: Vec::with_capacity(INITIAL_CAPACITY),
            resource_version: None,
        };
        output.copier(Position::Root).deserialize(deserializer)?;

        let json = std::str::from_utf8(&output.json).map_err(de::Error::custom)?;
        Ok(Self {
            json: json.into(),
            resource_version: output.resource_version,
        })
    }
}

impl Output {
    fn copier(&mut self, position: Position) -> Copier<'_> {
        Copier {
            output: self,
            position,
        }
    }

    fn write_scalar<E: de::Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(&mut self.json, &value).map_err(E::custom)
    }

    /// Each item and entry is followed by a comma, so the bracket replaces the last one.
    fn close(&mut self, bracket: u8) {
        self.json.pop_if(|last| *last == b',');
        self.json.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for Copier<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Copier<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.output.write_scalar(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.output.write_scalar(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.output.write_scalar(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.output.write_scalar(value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.output.write_scalar(value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        if self.position == Position::ResourceVersion {
            self.output.resource_version = Some(value.to_string());
        }
        self.output.write_scalar(value)
    }

    /// A parser can only lend a string that has no escapes in the text, so it needs none in the copy.
    fn visit_borrowed_str<E: de::Error>(self, value: &'de str) -> Result<(), E> {
        if self.position == Position::ResourceVersion {
            return self.visit_str(value);
        }

        let json = &mut self.output.json;
        json.push(b'"');
        json.extend_from_slice(value.as_bytes());
        json.push(b'"');
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let output = self.output;

        output.json.push(b'[');
        while items.next_element_seed(output.copier(Position::Other))?.is_some() {
            output.json.push(b',');
        }
        output.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let output = self.output;

        output.json.push(b'{');
        loop {
            let start = output.json.len();
            if entries.next_key_seed(output.copier(Position::Other))?.is_none() {
                break;
            }

            let position = match (self.position, &output.json[start..]) {
                (Position::Root, b"\"metadata\"") => Position::Metadata,
                (Position::Metadata, b"\"resourceVersion\"") => Position::ResourceVersion,
                (Position::Metadata, b"\"managedFields\"") => {
                    output.json.truncate(start);
                    entries.next_value::<IgnoredAny>()?;
                    continue;
                }
                _ => Position::Other,
            };
            output.json.push(b':');
            entries.next_value_seed(output.copier(position))?;
            output.json.push(b',');
        }
        output.close(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(object: &Value) -> (Value, Option<String>) {
        let json = object.to_string();
        let text = ObjectText::read(&mut serde_json::Deserializer::from_str(&json)).unwrap();
        (serde_json::from_str(&text.json).unwrap(), text.resource_version)
    }

    #[test]
    fn only_the_managed_fields_of_the_object_itself_are_omitted() {
        let nested = json!({"metadata": {"managedFields": [], "resourceVersion": "1"}});
        let mut object = json!({
            "metadata": {"managedFields": [{"fieldsV1": {"f:a": {}}}], "resourceVersion": "7", "z": nested},
            "spec": [null, true, -1, u64::MAX, 0.5, "a\"\\\n,ü", ",", [], {}, {"\"k\n": [[]]}, nested],
            "managedFields": 1,
        });

        let (copy, version) = read(&object);
        object["metadata"]
            .as_object_mut()
            .unwrap()
            .remove("managedFields");
        assert_eq!(copy, object);
        assert_eq!(version.as_deref(), Some("7"));
    }

    #[test]
    fn borrowed_and_copied_strings_give_the_same_text() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{1f600}']) {
            let string = format!("a{character}z");
            let json = json!({&string: [&string]}).to_string();

            let borrowed = ObjectText::read(&mut serde_json::Deserializer::from_str(&json)).unwrap();
            let copied =
                ObjectText::read(&mut serde_json::Deserializer::from_reader(json.as_bytes())).unwrap();
            assert_eq!(borrowed.json, copied.json);
            assert_eq!(*borrowed.json, *json);
        }
    }

    #[test]
    fn metadata_of_any_type_is_copied() {
        for metadata in [json!(null), json!([]), json!({"resourceVersion": 7})] {
            let object = json!({"metadata": metadata});
            let (copy, version) = read(&object);
            assert_eq!(copy, object);
            assert_eq!(version, None);
        }

        let only_managed = json!({"metadata": {"managedFields": []}});
        let (copy, _) = read(&only_managed);
        assert_eq!(copy, json!({"metadata": {}}));
    }
}
