//! The keys of the store's records, and the summary that each batch writes. The crate's documentation has the
//! table.

use svcnet_fnv::{BASIS_64, fnv1a_64};

use crate::log::Record;

pub(crate) const KEY_LIMIT: &[u8] = b"mlimit";
/// The key of the [`Head`].
pub(crate) const KEY_HEAD: &[u8] = b"mcount";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKey<'a> {
    Object { collection: &'a str, path: &'a str },
    LastChange { collection: &'a str },
    Limit,
    Head,
}

/// The summary of the whole store that each batch writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    /// The number of objects.
    pub(crate) count: u64,
    /// The number of the batch. Early releases did not write it.
    pub(crate) batch: Option<u64>,
    /// The sum of the [`object_hash`] of each object. Releases up to 0.1.0 did not write it.
    pub(crate) checksum: Option<u64>,
}

/// The objects among a set of records, to compare with a [`Head`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) count: u64,
    pub(crate) checksum: u64,
}

impl<'a> RecordKey<'a> {
    pub(crate) fn parse(key: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(key).ok()?;
        if let Some(object) = text.strip_prefix('o') {
            let (collection, path) = object.split_once('\0')?;
            return Some(Self::Object { collection, path });
        }

        match key {
            KEY_LIMIT => Some(Self::Limit),
            KEY_HEAD => Some(Self::Head),
            _ => text
                .strip_prefix('r')
                .map(|collection| Self::LastChange { collection }),
        }
    }
}

impl Head {
    pub(crate) fn decode(record: &Record) -> Self {
        Self {
            count: record.number,
            batch: u64_at(&record.payload, 0),
            checksum: u64_at(&record.payload, 8),
        }
    }
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

impl Totals {
    pub(crate) fn of<'a>(records: impl IntoIterator<Item = (&'a Vec<u8>, &'a Record)>) -> Self {
        let mut totals = Self::default();
        for (key, record) in records.into_iter().filter(|(key, _)| is_object(key)) {
            totals.count += 1;
            totals.checksum = totals.checksum.wrapping_add(object_hash(key, record.number));
        }
        totals
    }

    /// The [`Head`] of a batch after which the store has these totals.
    pub(crate) fn head(self, batch: u64) -> Record {
        Record {
            number: self.count,
            payload: [batch, self.checksum].map(u64::to_be_bytes).concat().into(),
        }
    }
}

/// A hash of an object and its revision (FNV-1a, mixed so that sums differ).
pub(crate) fn object_hash(key: &[u8], revision: u64) -> u64 {
    let hash = fnv1a_64(BASIS_64, key);
    let hash = fnv1a_64(hash, &revision.to_be_bytes());
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub(crate) fn is_object(key: &[u8]) -> bool {
    key.first() == Some(&b'o')
}

pub(crate) fn object_key(collection: &str, path: &str) -> Vec<u8> {
    [b"o", collection.as_bytes(), b"\0", path.as_bytes()].concat()
}

pub(crate) fn last_change_key(collection: &str) -> Vec<u8> {
    [b"r", collection.as_bytes()].concat()
}

/// The associated data of an object's encrypted value: its key, and the revision at which it was written.
pub(crate) fn associated_data(collection: &str, path: &str, revision: u64) -> Vec<u8> {
    [&object_key(collection, path)[..], &revision.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Existing stores would fail verification if this changed.
    #[test]
    fn the_mark_of_an_object_is_fixed() {
        assert_eq!(object_hash(b"key", 7), 0x7e3d_2871_8372_88fd);
    }
}
