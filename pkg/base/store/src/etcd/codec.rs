//! The format of objects in etcd.
//!
//! An object contains its revision, which etcd only returns after the write. So the stored value is the
//! [`Template`]: a byte for the format (1), the position of the revision (4 bytes, big endian), and the bytes
//! around it. Readers insert the revision that etcd returns with each value. Objects of encrypted collections
//! are encrypted as a whole, and authenticated with their key.

use std::sync::Arc;

use anyhow::anyhow;
use bytes::Bytes;

use super::key_follower::KeyFollower;
use super::revisions::Revisions;
use crate::key::{Collection, CollectionSpec, Key, object_path};
use crate::keyring::{self, DecryptError, Keyring};
use crate::value::Template;

const FORMAT: u8 = 1;
const HEAD_LEN: usize = 5;

/// Keys and values of a store in etcd.
#[derive(Debug)]
pub(crate) struct Codec {
    prefix: String,
    specs: Vec<CollectionSpec>,
    keyring: Option<Arc<Keyring>>,
    pub(crate) key_follower: Option<KeyFollower>,
    /// Converts revisions.
    pub(crate) revisions: Revisions,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// The key with this fingerprint is missing.
    Key(String),
    Damaged(&'static str),
}

impl Codec {
    pub(crate) fn new(prefix: &str, specs: &[CollectionSpec], keyring: Option<Arc<Keyring>>) -> Self {
        Self {
            prefix: prefix.trim_end_matches('/').to_string(),
            specs: specs.to_vec(),
            keyring,
            key_follower: None,
            revisions: Revisions::default(),
        }
    }

    /// Returns this codec with another revision offset.
    pub(crate) fn with_revisions(self, revisions: Revisions) -> Self {
        Self { revisions, ..self }
    }

    pub(crate) fn collections(&self) -> usize {
        self.specs.len()
    }

    pub(crate) fn encrypted_collections(&self) -> Vec<Collection> {
        let encrypted = (0..).zip(&self.specs).filter(|(_, spec)| spec.encrypted);
        encrypted.map(|(index, _)| Collection(index)).collect()
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(crate) fn key_file(&self) -> Option<std::path::PathBuf> {
        self.keyring.as_ref().map(|k| k.path().to_path_buf())
    }

    /// The range of all keys.
    pub(crate) fn all_keys(&self) -> (Bytes, Bytes) {
        prefix_range(format!("{}/", self.prefix))
    }

    /// The range of all objects.
    pub(crate) fn objects(&self) -> (Bytes, Bytes) {
        prefix_range(format!("{}/o/", self.prefix))
    }

    /// The range of the objects of a collection.
    pub(crate) fn collection(&self, collection: Collection) -> (Bytes, Bytes) {
        let name = &self.specs[usize::from(collection.0)].name;
        prefix_range(format!("{}/o/{name}/", self.prefix))
    }

    pub(crate) fn key(&self, key: &Key) -> Bytes {
        let name = &self.specs[usize::from(key.collection.0)].name;
        format!("{}/o/{name}/{}", self.prefix, key.path()).into()
    }

    pub(crate) fn value_key(&self, name: &str) -> Bytes {
        format!("{}/m/{name}", self.prefix).into()
    }

    /// The range of the values whose names start with `directory` and a slash.
    pub(crate) fn values(&self, directory: &str) -> (Bytes, Bytes) {
        prefix_range(format!("{}/m/{directory}/", self.prefix))
    }

    /// The object of an etcd key; `None` for other keys and unknown collections.
    pub(crate) fn parse_key<'a>(&self, key: &'a [u8]) -> Option<(Collection, &'a str)> {
        let text = std::str::from_utf8(key).ok()?;
        let (name, path) = text
            .strip_prefix(&self.prefix)?
            .strip_prefix("/o/")?
            .split_once('/')?;
        let index = self.specs.iter().position(|s| s.name == name)?;
        Some((Collection(u16::try_from(index).ok()?), object_path(path)?))
    }

    pub(crate) fn encode(&self, key: &Key, template: &Template) -> anyhow::Result<Bytes> {
        let (before, after) = template.parts();
        let revision_offset = u32::try_from(before.len()).map_err(|_| anyhow!("the object is too long"))?;

        let mut value = Vec::with_capacity(HEAD_LEN + before.len() + after.len());
        value.push(FORMAT);
        value.extend_from_slice(&revision_offset.to_be_bytes());
        value.extend_from_slice(before);
        value.extend_from_slice(after);

        match &self.keyring {
            Some(keyring) if self.specs[usize::from(key.collection.0)].encrypted => {
                Ok(keyring.seal(&self.key(key), &value)?.into())
            }
            _ => Ok(value.into()),
        }
    }

    /// The object at a revision.
    pub(crate) fn decode(&self, key: &[u8], stored: &[u8], revision: u64) -> Result<Bytes, DecodeError> {
        if !keyring::is_sealed(stored) {
            return fill(stored, revision);
        }

        let Some(keyring) = &self.keyring else {
            return Err(DecodeError::Key("any".to_string()));
        };

        match keyring.unseal(key, stored) {
            Ok(plain) => fill(&plain, revision),
            Err(DecryptError::Unknown(id)) => Err(DecodeError::Key(id)),
            Err(DecryptError::Broken) => Err(DecodeError::Damaged("it cannot be decrypted")),
        }
    }
}

fn fill(value: &[u8], revision: u64) -> Result<Bytes, DecodeError> {
    let damaged = DecodeError::Damaged("it was not written by svcnet");
    let Some((head, text)) = value.split_at_checked(HEAD_LEN) else {
        return Err(damaged);
    };

    let revision_offset = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    match text.split_at_checked(revision_offset) {
        Some((before, after)) if head[0] == FORMAT => {
            Ok(Template::new(before.to_vec(), after.to_vec()).fill(revision))
        }
        _ => Err(damaged),
    }
}

/// The range of all keys with a prefix.
fn prefix_range(first: String) -> (Bytes, Bytes) {
    let mut end = first.clone().into_bytes();
    // The prefix ends with a slash, so the next character exists.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (first.into(), end.into())
}

/// The key of an object in memory: `NAMESPACE/NAME`.
pub(crate) type Path = Arc<str>;

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(name: &str) -> CollectionSpec {
        CollectionSpec {
            name: name.to_string(),
            ..CollectionSpec::default()
        }
    }

    fn codec() -> Codec {
        Codec::new("/svcnet/", &[spec("nodes"), spec("services")], None)
    }

    #[test]
    fn keys_decode_and_foreign_ones_are_ignored() {
        let codec = codec();
        for (collection, namespace) in [(1, "default"), (0, "")] {
            let key = Key::new(Collection(collection), namespace, "a");
            let etcd_key = codec.key(&key);
            assert_eq!(
                codec.parse_key(&etcd_key),
                Some((key.collection, key.path().as_ref()))
            );

            let (first, end) = codec.all_keys();
            assert!(first <= etcd_key && etcd_key < end);
        }

        for foreign in [
            "",
            "/svcnet",
            "/svcnet/o/",
            "/svcnet/o/pods/a/b",
            "/svcnet2/o/nodes//a",
            "/svcnet/m/x",
            "/svcnet/o/nodes/a",
        ] {
            assert_eq!(codec.parse_key(foreign.as_bytes()), None, "{foreign}");
        }
    }

    #[test]
    fn values_carry_their_revision_and_invalid_ones_are_refused() {
        let codec = codec();
        let key = Key::new(Collection(1), "default", "a");
        let template = Template::new(b"{\"rv\":\"".to_vec(), b"\"}".to_vec());
        let stored = codec.encode(&key, &template).unwrap();
        assert_eq!(codec.decode(b"k", &stored, 42).unwrap(), "{\"rv\":\"42\"}");

        for at in 0..HEAD_LEN {
            assert!(codec.decode(b"k", &stored[..at], 1).is_err());
        }
        assert!(codec.decode(b"k", b"{\"kind\":\"Service\"}", 1).is_err());
    }
}
