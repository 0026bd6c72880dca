//! Values that the store's memory and sled's cache share.
//!
//! sled keeps nearly every page that it has written, whatever the configured size of its cache: each of its
//! 256 shards evicts only after 64 accesses (`lru.rs`). A copy for sled would double the memory of each
//! object.

use bytes::Bytes;
use sled::IVec;

use crate::value::Template;

/// An object in the encoding of a [`Record`](crate::log::Record): its revision, then its bytes.
#[derive(Debug)]
pub(crate) struct SharedRecord(IVec);

impl SharedRecord {
    pub(crate) fn new(template: &Template, revision: u64) -> Self {
        let (before, after) = template.parts();
        let digits = revision.to_string();
        let parts = [&revision.to_be_bytes()[..], before, digits.as_bytes(), after];
        Self(parts.concat().into())
    }

    /// The object's bytes, without a copy.
    pub(crate) fn value(&self) -> Bytes {
        Bytes::from_owner(self.0.clone()).slice(size_of::<u64>()..)
    }

    pub(crate) fn into_encoded(self) -> IVec {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Record;

    #[test]
    fn the_value_is_a_part_of_the_encoded_record() {
        let template = Template::new(vec![b'a'; 100], vec![b'z'; 100]);
        let shared = SharedRecord::new(&template, 42);
        let payload = shared.value();
        assert_eq!(payload, template.fill(42));

        let encoded = shared.into_encoded();
        assert_eq!(encoded[8..].as_ptr(), payload.as_ptr());
        assert_eq!(encoded, Record { number: 42, payload }.encode());
    }
}
