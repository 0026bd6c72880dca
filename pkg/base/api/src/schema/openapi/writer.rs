//! Writes a document piece by piece, so that neither its text nor its parsed form is ever in memory as a
//! whole.

use std::collections::BTreeSet;
use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use sha2::{Digest, Sha512};

use crate::schema::inflate;

/// An OpenAPI document. It is kept compressed, because it is rarely requested.
#[derive(Debug)]
pub struct Document {
    gzip: Vec<u8>,
    hash: String,
}

impl Document {
    /// The uncompressed content.
    pub fn json(&self) -> Vec<u8> {
        inflate(&self.gzip)
    }

    /// The JSON text, for clients that accept gzip.
    pub fn gzip(&self) -> &[u8] {
        &self.gzip
    }

    /// Digest of the text. Clients cache by it: it is the `ETag` and part of the URLs in the index.
    pub fn hash(&self) -> &str {
        &self.hash
    }
}

pub(super) struct Writer {
    encoder: GzEncoder<Vec<u8>>,
    digest: Sha512,
    /// The keys of the current JSON object or protobuf map.
    keys: BTreeSet<String>,
}

#[expect(clippy::expect_used, reason = "writing to memory cannot fail")]
impl Writer {
    pub(super) fn new() -> Self {
        Self {
            encoder: GzEncoder::new(Vec::new(), Compression::default()),
            digest: Sha512::new(),
            keys: BTreeSet::new(),
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.encoder
            .write_all(bytes)
            .expect("invariant: writing to memory succeeds");
    }

    /// Writes the text that closes one object and opens the next.
    pub(super) fn section(&mut self, text: &str) {
        self.keys.clear();
        self.write(text.as_bytes());
    }

    /// Records a key of the current section. Returns false if it is a duplicate.
    pub(super) fn insert_key(&mut self, key: &str) -> bool {
        self.keys.insert(key.to_string())
    }

    /// Writes a member of the current JSON object. The first value of a key wins.
    pub(super) fn member(&mut self, key: &str, value: &Value) {
        let separator = if self.keys.is_empty() { "" } else { "," };
        if !self.insert_key(key) {
            return;
        }

        self.write(format!("{separator}{}:", Value::from(key)).as_bytes());
        self.write(value.to_string().as_bytes());
    }

    pub(super) fn finish(self) -> Document {
        let mut gzip = self
            .encoder
            .finish()
            .expect("invariant: writing to memory succeeds");
        gzip.shrink_to_fit();

        let hash = self
            .digest
            .finalize()
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect();
        Document { gzip, hash }
    }
}
