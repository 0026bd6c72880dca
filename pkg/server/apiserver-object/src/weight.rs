//! The weight of a document: an estimate of its memory once it is decoded, computed without building it.
//!
//! The size of the text says little about that. A long string costs its length, but `{"a":0}` costs a hundred
//! times as much, because every map has room for eleven entries.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;
use svcnet_text::yaml;

/// A node of a `BTreeMap<String, Value>`.
const MAP_BYTES: usize = 640;
const NODE_ENTRIES_MAX: usize = 11;
/// The entries of a node after a split.
const NODE_ENTRIES_MIN: usize = 6;
/// The header and the padding of an allocation.
const ALLOCATION_BYTES: usize = 24;
/// A `Vec` starts with room for four items.
const LIST_BYTES: usize = 80;
/// A `Value`, in a `Vec` that may be half empty.
const ITEM_BYTES: usize = 64;
/// The minimum for each key, string and number. A write reserves a multiple of the weight, which then has
/// room for the managed fields of all of them, or for validation errors about all of them.
const FIELD_BYTES_MIN: usize = 256;
/// That minimum does not apply to the first ones, so that it does not limit the concurrency of ordinary
/// writes.
const FIELDS_EXEMPT: usize = 1000;

/// Adds up the weight of a document, and stops once it exceeds a limit.
#[derive(Debug)]
pub(crate) struct Weigher {
    bytes: usize,
    /// Keys, strings and numbers.
    fields: usize,
    max: usize,
}

/// The weight has exceeded the limit.
#[derive(Debug)]
pub(crate) struct WeightLimitExceeded;

/// The weight of JSON. Stops counting once it exceeds `max`. Invalid text is counted as far as a decoder
/// would read it.
pub fn of_json(json: &[u8], max: usize) -> usize {
    let mut weigher = Weigher::new(max);
    _ = weigher.json(json);
    weigher.weight()
}

/// Like [`of_json`], but for YAML. Aliases are counted in their expanded form.
pub fn of_yaml(yaml: &[u8], max: usize) -> usize {
    let mut weigher = Weigher::new(max);
    // The text and the limits are the decoder's, which refuses anything but UTF-8.
    let text = yaml::normalize(std::str::from_utf8(yaml).unwrap_or_default());
    let mut options = yaml::options();
    options.duplicate_keys = DuplicateKeyPolicy::LastWins;
    _ = serde_saphyr::with_deserializer_from_slice_with_options(text.as_bytes(), options, |deserializer| {
        Node::new(&mut weigher, Position::Member).deserialize(deserializer)
    });
    weigher.weight()
}

pub fn of(value: &Value) -> usize {
    let mut weigher = Weigher::new(usize::MAX);
    _ = weigher.value(value, Position::Member);
    weigher.weight()
}

impl Weigher {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            bytes: 0,
            fields: 0,
            max,
        }
    }

    pub(crate) fn weight(&self) -> usize {
        let fields = self.fields.saturating_sub(FIELDS_EXEMPT);
        self.bytes.max(fields.saturating_mul(FIELD_BYTES_MIN))
    }

    /// Adds the entry with this index to a map.
    pub(crate) fn entry(&mut self, index: usize, key_length: usize) -> Result<(), WeightLimitExceeded> {
        let splits = index >= NODE_ENTRIES_MAX && (index - NODE_ENTRIES_MAX).is_multiple_of(NODE_ENTRIES_MIN);
        let node = if index == 0 || splits { MAP_BYTES } else { 0 };
        self.fields += 1;
        self.add(node + ALLOCATION_BYTES + key_length)
    }

    /// Adds the item with this index to a list.
    pub(crate) fn item(&mut self, index: usize) -> Result<(), WeightLimitExceeded> {
        let list = if index == 0 { LIST_BYTES } else { 0 };
        self.add(list + ITEM_BYTES)
    }

    /// Adds an item that is null or an empty map. Defaults may turn it into a map with entries.
    pub(crate) fn empty_item(&mut self) -> Result<(), WeightLimitExceeded> {
        self.add(MAP_BYTES)
    }

    pub(crate) fn number(&mut self) -> Result<(), WeightLimitExceeded> {
        self.fields += 1;
        self.add(0)
    }

    pub(crate) fn string(&mut self, length: usize) -> Result<(), WeightLimitExceeded> {
        self.fields += 1;
        self.add(ALLOCATION_BYTES + length)
    }

    /// Adds a JSON document.
    pub(crate) fn json(&mut self, json: &[u8]) -> Result<(), WeightLimitExceeded> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        _ = Node::new(self, Position::Member).deserialize(&mut deserializer);
        self.add(0)
    }

    /// Adds a decoded value. Equivalent to [`Node`], but faster: every write weighs its object twice.
    fn value(&mut self, value: &Value, position: Position) -> Result<(), WeightLimitExceeded> {
        match value {
            Value::Bool(_) => {}
            Value::Number(_) => self.number()?,
            Value::String(text) => self.string(text.len())?,
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.value(item, Position::Item)?;
                    self.item(index)?;
                }
            }
            Value::Object(fields) if !fields.is_empty() => {
                for (index, (key, field)) in fields.iter().enumerate() {
                    self.entry(index, key.len())?;
                    self.value(field, Position::Member)?;
                }
            }
            Value::Null | Value::Object(_) => {
                if position == Position::Item {
                    self.empty_item()?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, bytes: usize) -> Result<(), WeightLimitExceeded> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.weight() > self.max {
            return Err(WeightLimitExceeded);
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// The value of a map's entry, or the whole document.
    Member,
    Item,
}

/// Weighs one value. It accepts everything that a `Value` does, so that it reads no less than the decoder.
struct Node<'a> {
    weigher: &'a mut Weigher,
    position: Position,
}

/// Reads the key of a map, and returns its length.
struct KeyLength;

fn limit_error<E: de::Error>(_: WeightLimitExceeded) -> E {
    E::custom("too heavy")
}

impl<'a> Node<'a> {
    fn new(weigher: &'a mut Weigher, position: Position) -> Self {
        Self { weigher, position }
    }

    fn empty<E: de::Error>(self) -> Result<(), E> {
        match self.position {
            Position::Member => Ok(()),
            Position::Item => self.weigher.empty_item().map_err(limit_error),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<(), E> {
        self.weigher.number().map_err(limit_error)
    }

    fn visit_i128<E: de::Error>(self, _: i128) -> Result<(), E> {
        self.weigher.number().map_err(limit_error)
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<(), E> {
        self.weigher.number().map_err(limit_error)
    }

    fn visit_u128<E: de::Error>(self, _: u128) -> Result<(), E> {
        self.weigher.number().map_err(limit_error)
    }

    fn visit_f64<E: de::Error>(self, _: f64) -> Result<(), E> {
        self.weigher.number().map_err(limit_error)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.weigher.string(text.len()).map_err(limit_error)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.empty()
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.empty()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<(), A::Error> {
        let mut index = 0;
        while access
            .next_element_seed(Node::new(self.weigher, Position::Item))?
            .is_some()
        {
            self.weigher.item(index).map_err(limit_error)?;
            index += 1;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<(), A::Error> {
        let mut index = 0;
        while let Some(length) = access.next_key_seed(KeyLength)? {
            self.weigher.entry(index, length).map_err(limit_error)?;
            access.next_value_seed(Node::new(self.weigher, Position::Member))?;
            index += 1;
        }

        if index == 0 {
            return self.empty();
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for KeyLength {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_string(self)
    }
}

impl Visitor<'_> for KeyLength {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<usize, E> {
        Ok(key.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn values() -> impl Strategy<Value = Value> {
        let scalar = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[ -~]{0,20}".prop_map(Value::from),
        ];
        scalar.prop_recursive(4, 64, 20, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..20).prop_map(Value::from),
                prop::collection::btree_map("[a-z0-9.]{1,5}", inner, 0..20).prop_map(|map| json!(map)),
            ]
        })
    }

    proptest! {
        #[test]
        fn every_form_of_a_document_has_the_same_weight(value in values()) {
            let text = value.to_string();
            prop_assert_eq!(of_json(text.as_bytes(), usize::MAX), of(&value));
            prop_assert_eq!(of_yaml(text.as_bytes(), usize::MAX), of(&value));
        }
    }

    #[test]
    fn the_shape_decides() {
        let text = json!({"a": "x".repeat(80_000)});
        assert!(of(&text) < 81_000);

        let maps = json!(vec![json!({"a": 0}); 10_000]);
        assert!(of(&maps) > 10_000 * MAP_BYTES);
        assert!(of(&json!(vec![json!({}); 10_000])) > 10_000 * MAP_BYTES);
    }

    #[test]
    fn weighing_stops_at_the_limit() {
        let maps = json!(vec![json!({"a": 0}); 10_000]).to_string();
        assert!((100_001..101_000).contains(&of_json(maps.as_bytes(), 100_000)));
    }

    #[test]
    fn text_before_a_syntax_error_counts() {
        let truncated = format!("[{}", r#"{"a":0},"#.repeat(1000));
        assert!(of_json(truncated.as_bytes(), usize::MAX) > 1000 * MAP_BYTES);
    }

    #[test]
    fn yaml_counts_as_the_decoder_reads_it() {
        let maps = "[{a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}, {a: 0}]";
        for start in [
            "",
            "k: 1\nk: 2\n",
            "1: x\n",
            "true: x\n",
            "<<: {m: 1}\n",
            "t: !!str 1\n",
            "f: 1e3\n",
            "i: 100000000000000000000\n",
        ] {
            let yaml = format!("{start}a: &a {maps}\nb: [*a, *a, *a, *a, *a, *a, *a, *a, *a]\n");
            assert!(of_yaml(yaml.as_bytes(), usize::MAX) > 100 * MAP_BYTES, "{start}");
        }
    }
}
