//! Values that contain their own revision.

use bytes::Bytes;

/// A stored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The revision of its last change.
    pub revision: u64,
    /// The object's bytes, which include the revision.
    pub value: Bytes,
}

/// A value with a gap, into which the store writes the revision of the change. So readers get the stored
/// bytes without parsing them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    before: Vec<u8>,
    after: Vec<u8>,
    durable: bool,
}

impl Template {
    /// The bytes before and after the revision (in decimal).
    pub fn new(before: Vec<u8>, after: Vec<u8>) -> Self {
        Self {
            before,
            after,
            durable: false,
        }
    }

    /// The value survives a restart, even in a volatile collection.
    #[must_use]
    pub fn durable(mut self) -> Self {
        self.durable = true;
        self
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.durable
    }

    /// The approximate length of the value.
    pub(crate) fn len(&self) -> usize {
        /// The number of decimal digits of the largest revision.
        const REVISION_DIGITS_MAX: usize = 20;
        self.before.len() + self.after.len() + REVISION_DIGITS_MAX
    }

    pub(crate) fn parts(&self) -> (&[u8], &[u8]) {
        (&self.before, &self.after)
    }

    pub(crate) fn fill(self, revision: u64) -> Bytes {
        let digits = revision.to_string();
        let mut value = Vec::with_capacity(self.before.len() + digits.len() + self.after.len());
        value.extend_from_slice(&self.before);
        value.extend_from_slice(digits.as_bytes());
        value.extend_from_slice(&self.after);
        Bytes::from(value)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put(Template),
    /// Deletes the object. Watchers get this as its last state: the stored object, with a gap for the
    /// revision of the deletion, as with etcd.
    Delete(Template),
}

impl Change {
    pub(crate) fn template(&self) -> &Template {
        match self {
            Self::Put(template) | Self::Delete(template) => template,
        }
    }
}
