//! Conditional writes and their results.

use bytes::Bytes;

use crate::key::Key;
use crate::value::Change;

/// A change that is applied only if its checks pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub key: Key,
    pub change: Change,
    /// The expected revision of the object; `None` if it must not exist.
    pub expect: Option<u64>,
    /// Expected revisions of other objects.
    pub guards: Vec<(Key, u64)>,
}

impl Write {
    pub(crate) fn len(&self) -> usize {
        self.change.template().len()
    }
}

/// A durable change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    pub revision: u64,
    /// The new object, or its last state. Includes the revision.
    pub value: Bytes,
}
