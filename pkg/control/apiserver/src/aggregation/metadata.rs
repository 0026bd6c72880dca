//! Reduces the responses of extension API servers to the metadata that garbage collection needs.
//!
//! A backend may ignore the request for metadata and return whole objects, and metadata has large fields too.
//! [`PrunedJson`] therefore drops all other fields while the response arrives. The rest is decoded into
//! structs.

use std::ops::Range;

use anyhow::{anyhow, bail};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Limit on a response, or on one event of a watch, as it is sent.
const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// Limit on the pruned text of an object: about 1,500 owner references.
pub(super) const OBJECT_BYTES_MAX: usize = 256 << 10;
/// Limit on the pruned text of a page: about 20,000 objects, if the backend does not paginate.
pub(super) const PAGE_BYTES_MAX: usize = 8 << 20;
/// Limit on the objects of a page.
const OBJECTS_MAX: usize = 50_000;

/// The names of the fields that are decoded.
const KEPT_FIELDS: [&str; 19] = [
    "apiVersion",
    "blockOwnerDeletion",
    "code",
    "continue",
    "controller",
    "deletionTimestamp",
    "finalizers",
    "items",
    "kind",
    "message",
    "metadata",
    "name",
    "namespace",
    "object",
    "ownerReferences",
    "reason",
    "resourceVersion",
    "type",
    "uid",
];

/// A JSON document in which all values but those of [`KEPT_FIELDS`] are replaced by `null`.
#[derive(Debug, Default)]
pub(super) struct PrunedJson {
    text: Vec<u8>,
    bytes_max: usize,
    received_bytes: usize,
    position: Position,
    /// The offset in `text` at which the content of the last string starts.
    string_start: usize,
    /// The nesting depth within the value that is being dropped.
    dropped_depth: Option<usize>,
    /// The nesting depth at the end of `text`.
    depth: usize,
    /// Whether the document's current field is `items` or `object`.
    is_in_objects: bool,
    /// Where the current object of that field starts.
    object_start: Option<ObjectStart>,
    objects: Vec<Range<usize>>,
}

#[derive(Debug)]
struct ObjectStart {
    depth: usize,
    /// The offset in [`PrunedJson::text`].
    offset: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    OutsideString,
    InString,
    AfterBackslash,
}

#[derive(Deserialize)]
pub(super) struct Page {
    pub(super) metadata: PageMetadata,
    /// Go encodes an empty list as null, but a response without the field is not a list.
    #[serde(rename = "items", deserialize_with = "IgnoredAny::deserialize")]
    _items: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PageMetadata {
    pub(super) resource_version: Option<String>,
    #[serde(rename = "continue")]
    pub(super) continue_token: Option<String>,
}

/// An event of a watch.
#[derive(Deserialize)]
pub(super) struct Event {
    #[serde(rename = "type")]
    type_: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventType {
    Changed,
    Deleted,
    Error,
    /// A bookmark, or an unknown type.
    Other,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub(super) code: u16,
    pub(super) reason: String,
    pub(super) message: String,
}

#[derive(Deserialize)]
struct Object {
    kind: Option<String>,
    metadata: Option<Metadata>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

/// All fields of a reference, because the garbage collector writes the list back.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OwnerReference {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    controller: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    block_owner_deletion: Option<bool>,
}

impl PrunedJson {
    /// Creates an empty document. `bytes_max` limits the text that is kept.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub(super) fn text(&self) -> &[u8] {
        &self.text
    }

    /// The items of a list, or the object of an event. Each is decoded separately, so that an invalid item
    /// does not affect the others.
    pub(super) fn objects(&self) -> impl Iterator<Item = &[u8]> {
        self.objects.iter().map(|range| &self.text[range.clone()])
    }

    pub(super) fn extend(&mut self, chunk: &[u8]) -> anyhow::Result<()> {
        self.received_bytes += chunk.len();
        if self.received_bytes > RECEIVED_BYTES_MAX {
            bail!("the response is larger than {RECEIVED_BYTES_MAX} bytes");
        }

        for &byte in chunk {
            let is_syntax = self.position == Position::OutsideString;
            self.position = self.position.after(byte);
            match self.dropped_depth {
                None if is_syntax => self.keep(byte),
                None => self.text.push(byte),
                Some(depth) if is_syntax => self.skip(byte, depth),
                Some(_) => {}
            }
        }

        if self.objects.len() > OBJECTS_MAX {
            bail!("the response has more than {OBJECTS_MAX} objects");
        }
        if self.text.len() > self.bytes_max {
            bail!("the response has more than {} bytes of metadata", self.bytes_max);
        }
        Ok(())
    }

    /// Appends a byte that is outside strings.
    fn keep(&mut self, byte: u8) {
        if byte == b':' {
            self.begin_value();
            return;
        }

        self.text.push(byte);
        match byte {
            b'"' => self.string_start = self.text.len(),

            b'{' | b'[' => {
                if byte == b'{' && self.is_in_objects && self.object_start.is_none() {
                    self.object_start = Some(ObjectStart {
                        depth: self.depth,
                        offset: self.text.len() - 1,
                    });
                }
                self.depth += 1;
            }

            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                if let Some(start) = self.object_start.take_if(|start| start.depth == self.depth) {
                    self.objects.push(start.offset..self.text.len());
                }
            }
            _ => {}
        }
    }

    fn begin_value(&mut self) {
        let rest = self.text[self.string_start..].trim_ascii_end();
        let name = rest.strip_suffix(b"\"").unwrap_or_default();
        if self.depth == 1 {
            self.is_in_objects = name == b"items" || name == b"object";
        }

        if KEPT_FIELDS.iter().any(|kept| kept.as_bytes() == name) {
            self.text.push(b':');
        } else {
            self.text.extend_from_slice(b":null");
            self.dropped_depth = Some(0);
        }
    }

    fn skip(&mut self, byte: u8, depth: usize) {
        match byte {
            b',' | b'}' if depth == 0 => {
                self.dropped_depth = None;
                self.keep(byte);
            }
            b'{' | b'[' => self.dropped_depth = Some(depth + 1),
            b'}' | b']' => self.dropped_depth = Some(depth.saturating_sub(1)),
            _ => {}
        }
    }
}

impl Position {
    fn after(self, byte: u8) -> Self {
        match (self, byte) {
            (Self::OutsideString, b'"') | (Self::AfterBackslash, _) => Self::InString,
            (Self::InString, b'"') => Self::OutsideString,
            (Self::InString, b'\\') => Self::AfterBackslash,
            _ => self,
        }
    }
}

impl Event {
    pub(super) fn event_type(&self) -> EventType {
        match self.type_.as_str() {
            "ADDED" | "MODIFIED" => EventType::Changed,
            "DELETED" => EventType::Deleted,
            "ERROR" => EventType::Error,
            _ => EventType::Other,
        }
    }
}

impl Page {
    pub(super) fn decode(pruned: &PrunedJson) -> anyhow::Result<Self> {
        serde_json::from_slice(pruned.text())
            .map_err(|why| anyhow!("the response is not a valid list: {why}"))
    }
}

impl Status {
    /// Returns `None` if the response is not an API object.
    pub(super) fn decode(pruned: &PrunedJson) -> Option<Self> {
        decode_object(pruned.text()).ok()?;
        serde_json::from_slice(pruned.text()).ok()
    }
}

/// Decodes an object or a Status, and returns it with its metadata only.
pub(super) fn decode_object(text: &[u8]) -> anyhow::Result<Value> {
    if text.len() > OBJECT_BYTES_MAX {
        bail!("the object has more than {OBJECT_BYTES_MAX} bytes of metadata");
    }

    let object: Object = serde_json::from_slice(text)?;
    if object.metadata.is_none() && object.kind.as_deref() != Some("Status") {
        bail!("the response is not an API object");
    }

    Ok(json!({"metadata": object.metadata.unwrap_or_default()}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prune(text: &str, chunk_bytes: usize) -> anyhow::Result<PrunedJson> {
        let mut pruned = PrunedJson::new(1000);
        for chunk in text.as_bytes().chunks(chunk_bytes) {
            pruned.extend(chunk)?;
        }
        Ok(pruned)
    }

    #[test]
    fn only_the_metadata_of_large_objects_is_kept() {
        let owner = json!({"apiVersion": "v1", "kind": "K", "name": "o", "uid": "1", "controller": true});
        let object = json!({
            "data": vec![json!({"name": "}],\"\\"}); 1000],
            "metadata": {"annotations": {"a": "{"}, "name": "a:\"b", "ownerReferences": [owner], "z": 1},
        });
        let list = json!({"items": [object, 7, {"metadata": 7}], "metadata": {"continue": "next"}});

        for (text, chunk_bytes) in [(list.to_string(), 1), (format!("{list:#}"), 4096)] {
            let pruned = prune(&text, chunk_bytes).unwrap();
            let page = Page::decode(&pruned).unwrap();
            assert_eq!(page.metadata.continue_token.unwrap(), "next");

            let items: Vec<&[u8]> = pruned.objects().collect();
            assert_eq!(items.len(), 2);
            let first = decode_object(items[0]).unwrap();
            assert_eq!(first["metadata"]["name"], "a:\"b");
            assert_eq!(first["metadata"]["ownerReferences"], json!([owner]));
            assert!(decode_object(items[1]).is_err());
        }
    }

    #[test]
    fn an_event_has_one_object() {
        let pruned = prune(
            r#"{"object": {"metadata": {"uid": "1"}, "spec": {}}, "type": "ADDED"}"#,
            3,
        )
        .unwrap();
        assert!(
            pruned
                .objects()
                .eq([br#"{"metadata": {"uid": "1"}, "spec":null}"#])
        );
    }

    #[test]
    fn other_documents_and_excessive_metadata_are_errors() {
        let empty = prune(r#"{"metadata": {}, "items": null}"#, 10).unwrap();
        assert!(Page::decode(&empty).is_ok());
        assert!(Page::decode(&prune(r#"{"metadata": {}}"#, 10).unwrap()).is_err());
        assert!(decode_object(b"{}").is_err());
        assert!(decode_object(br#"{"kind": "Status"}"#).is_ok());

        let large = json!({"metadata": {"finalizers": vec![""; 1000]}});
        let error = prune(&large.to_string(), 10).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the response has more than 1000 bytes of metadata"
        );
    }
}
