//! Decodes only some fields of a stored object. Skipping a field takes a fraction of the time to build it.

use std::fmt;
use std::sync::LazyLock;

use serde::Deserialize as _;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

static WITHOUT_MANAGED_FIELDS: LazyLock<Projection> =
    LazyLock::new(|| Projection::all_except(&["metadata", "managedFields"]));
static IDENTITY: LazyLock<Projection> =
    LazyLock::new(|| Projection::of_paths(["metadata.name", "metadata.uid"]));

/// The fields to decode. The default has none.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum Projection {
    #[default]
    Nothing,
    Everything,
    /// The named fields of a map, and all or none of the others.
    Map {
        /// A `Vec`, because every watch with a selector keeps these few entries, and a `BTreeMap` would
        /// allocate room for eleven.
        named: Vec<(String, Projection)>,
        keeps_others: bool,
    },
}

/// Decodes an object without its managed fields, which are the most expensive part of most objects.
pub fn without_managed_fields(json: &[u8]) -> serde_json::Result<Value> {
    WITHOUT_MANAGED_FIELDS.decode(json)
}

/// Decodes the name and the uid of an object.
pub fn identity(json: &[u8]) -> serde_json::Result<Value> {
    IDENTITY.decode(json)
}

impl Projection {
    /// The fields at these dotted paths.
    pub fn of_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        let mut projection = Self::Nothing;
        for path in paths {
            projection.add(&Vec::from_iter(path.split('.')));
        }
        projection
    }

    fn all_except(path: &[&str]) -> Self {
        let Some((name, rest)) = path.split_first() else {
            return Self::Nothing;
        };
        Self::Map {
            named: [(name.to_string(), Self::all_except(rest))].into(),
            keeps_others: true,
        }
    }

    /// Adds a field, with everything in it.
    pub fn add(&mut self, path: &[&str]) {
        let Some((name, rest)) = path.split_first() else {
            *self = Self::Everything;
            return;
        };

        if matches!(self, Self::Nothing) {
            *self = Self::Map {
                named: Vec::new(),
                keeps_others: false,
            };
        }

        let Self::Map { named, .. } = self else { return };
        if let Some((_, field)) = named.iter_mut().find(|(other, _)| other == name) {
            field.add(rest);
            return;
        }

        let mut field = Self::Nothing;
        field.add(rest);
        named.reserve_exact(1);
        named.push((name.to_string(), field));
    }

    /// The result has at least the projected fields: if a path traverses a non-map value, it has all.
    pub fn decode(&self, json: &[u8]) -> serde_json::Result<Value> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        match self.deserialize(&mut deserializer) {
            Ok(object) => Ok(object),
            Err(_) => serde_json::from_slice(json),
        }
    }

    fn field(&self, name: &str) -> &Self {
        match self {
            Self::Nothing | Self::Everything => self,
            Self::Map { named, keeps_others } => match named.iter().find(|(other, _)| other == name) {
                Some((_, projection)) => projection,
                None if *keeps_others => &Self::Everything,
                None => &Self::Nothing,
            },
        }
    }
}

impl<'de> DeserializeSeed<'de> for &Projection {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self {
            Projection::Everything => Value::deserialize(deserializer),
            Projection::Nothing | Projection::Map { .. } => deserializer.deserialize_map(self),
        }
    }
}

impl<'de> Visitor<'de> for &Projection {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(projected) = entries.next_key_seed(Key(self))? {
            if let Some((name, projection)) = projected {
                let value = entries.next_value_seed(projection)?;
                fields.insert(name, value);
            } else {
                entries.next_value::<IgnoredAny>()?;
            }
        }
        Ok(Value::Object(fields))
    }
}

/// Reads a key of a map. Returns it with the projection of its value, unless that is skipped.
struct Key<'a>(&'a Projection);

impl<'de, 'a> DeserializeSeed<'de> for Key<'a> {
    type Value = Option<(String, &'a Projection)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for Key<'a> {
    type Value = Option<(String, &'a Projection)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Self::Value, E> {
        match self.0.field(name) {
            Projection::Nothing => Ok(None),
            projection => Ok(Some((name.to_string(), projection))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_projected_fields_are_decoded() {
        let object = json!({"a": {"b": [1], "c": {"d": 2}, "e\"": 3}, "f": null}).to_string();
        for (paths, expected) in [
            (&[][..], json!({})),
            (&["a.b", "x.y"], json!({"a": {"b": [1]}})),
            (
                &["a.c.x", "a.e\"", "f"],
                json!({"a": {"c": {}, "e\"": 3}, "f": null}),
            ),
            (&["a.c.x", "a.c"], json!({"a": {"c": {"d": 2}}})),
            (&["a.c", "a.c.x"], json!({"a": {"c": {"d": 2}}})),
        ] {
            let projection = Projection::of_paths(paths.iter().copied());
            assert_eq!(projection.decode(object.as_bytes()).unwrap(), expected);
        }
    }

    #[test]
    fn a_path_through_anything_but_maps_decodes_all() {
        let object = json!({"a": [1], "b": null, "c": 2});
        for path in ["a.x", "b.x"] {
            let decoded = Projection::of_paths([path]).decode(object.to_string().as_bytes());
            assert_eq!(decoded.unwrap(), object);
        }

        assert!(identity(b"{\"spec\": [}").is_err());
    }

    #[test]
    fn managed_fields_are_left_out() {
        let template = json!({"metadata": {"managedFields": []}});
        let object = json!({"metadata": {"name": "a", "managedFields": [{}]}, "spec": template});
        assert_eq!(
            without_managed_fields(object.to_string().as_bytes()).unwrap(),
            json!({"metadata": {"name": "a"}, "spec": template})
        );
    }
}
