//! Revisions as clients see them: those of etcd plus an offset, which grows when a snapshot is restored. A
//! new etcd counts from one again, and clients would mistake such a number for a revision that they have
//! seen.

use super::channel::{CallError, Channel};
use super::codec::Codec;
use super::values;
use super::wire::ResponseHeader;

/// The name of the offset in etcd, a decimal number. Without it, the offset is 0.
pub(super) const OFFSET_KEY: &str = "revisions-ahead";

/// The offset of the store's revisions to those of its etcd. It does not change while servers run on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Revisions {
    offset: u64,
}

impl Revisions {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let offset = std::str::from_utf8(text).ok()?.parse().ok()?;
        Some(Self { offset })
    }

    /// Reads the offset of an etcd.
    pub(super) async fn of(channel: &Channel, codec: &Codec) -> Result<Self, CallError> {
        let response = values::read_value(channel, codec, OFFSET_KEY).await?;
        let Some(kv) = response.kvs.first() else {
            return Ok(Self::default());
        };

        Self::parse(&kv.value).ok_or_else(|| {
            let name = String::from_utf8_lossy(&kv.key);
            CallError::Broken(format!("the value of {name} is not a number"))
        })
    }

    /// An offset with which etcd's next revisions, from `current` on, are at least `first`. It never
    /// decreases.
    pub(super) fn advanced_to(self, first: u64, current: u64) -> Self {
        Self {
            offset: self.offset.max(first.saturating_sub(current)),
        }
    }

    pub(super) fn encode(self) -> String {
        self.offset.to_string()
    }

    /// Converts an etcd revision to the revision that clients see.
    pub(crate) fn to_client(self, revision: i64) -> u64 {
        u64::try_from(revision).unwrap_or_default() + self.offset
    }

    /// The revision of a header; 0 without one.
    pub(crate) fn of_header(self, header: Option<ResponseHeader>) -> u64 {
        header.map_or(0, |h| self.to_client(h.revision))
    }

    /// Converts a client's revision to an etcd revision.
    pub(crate) fn to_etcd(self, revision: u64) -> i64 {
        i64::try_from(revision.saturating_sub(self.offset)).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_never_decrease_after_a_restore() {
        let initial = Revisions::default();
        assert_eq!(initial.to_client(7), 7);
        assert_eq!(initial.to_etcd(7), 7);

        let advanced = initial.advanced_to(1000, 10);
        assert_eq!(advanced.to_client(11), 1001);
        assert_eq!(advanced.to_etcd(1001), 11);

        // A snapshot of this store is restored to a third one, and an older one to this, whose offset does
        // not decrease.
        assert_eq!(advanced.advanced_to(500, 12), advanced);
        assert_eq!(advanced.advanced_to(5000, 12).to_client(13), 5001);

        assert_eq!(Revisions::parse(advanced.encode().as_bytes()), Some(advanced));
        assert_eq!(Revisions::parse(b"x"), None);
    }
}
