//! What the attach/detach controller remembers about each CSI volume, beyond the watched objects.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use svcnet_model::types::ObjectKey;

use crate::clock::Step;

/// How long a write may take effect after it has failed, or after its sender has lost the leadership. A
/// server gives up a transaction with etcd after 8 s.
const LATE_WRITE_TIMEOUT: SignedDuration = SignedDuration::from_secs(15);

/// The records by [`volume_key`](crate::kind::volume_key).
#[derive(Debug, Default)]
pub(crate) struct Records {
    by_volume: BTreeMap<ObjectKey, Record>,
    /// A pause that also applies to volumes without a record.
    paused_until: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(crate) struct Record {
    /// Until then, an earlier write may still take effect.
    pub(crate) paused_until: Option<Timestamp>,
    /// The nodes whose attachment the controller is responsible for. A node is added before its attachment is
    /// requested, and is only removed when the server reports that there is none.
    pub(crate) nodes: BTreeMap<String, NodeRecord>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeRecord {
    /// Since when no pod of the node needs the volume.
    pub(crate) unused_since: Option<Timestamp>,
    /// Whether the Node was deleted in a state that allowed detaching.
    pub(crate) was_deleted_detachable: bool,
}

impl Records {
    pub(crate) fn take(&mut self, volume: &ObjectKey) -> Record {
        let mut record = self.by_volume.remove(volume).unwrap_or_default();
        record.paused_until = record.paused_until.max(self.paused_until);
        record
    }

    /// Stores a record, unless it is empty.
    pub(crate) fn put(&mut self, volume: &ObjectKey, record: Record) {
        if record.paused_until.is_some() || !record.nodes.is_empty() {
            self.by_volume.insert(volume.clone(), record);
        }
    }

    pub(crate) fn pause(&mut self, volume: &ObjectKey, now: Timestamp) {
        let record = self.by_volume.entry(volume.clone()).or_default();
        record.paused_until = now.checked_add(LATE_WRITE_TIMEOUT).ok();
    }

    pub(crate) fn pause_all(&mut self, now: Timestamp) {
        self.paused_until = now.checked_add(LATE_WRITE_TIMEOUT).ok();
    }

    pub(crate) fn shift_timers(&mut self, step: Step) {
        step.shift(&mut self.paused_until);
        for record in self.by_volume.values_mut() {
            step.shift(&mut record.paused_until);
            step.shift(record.nodes.values_mut().flat_map(|node| &mut node.unused_since));
        }
    }

    pub(crate) fn node_mut(&mut self, volume: &ObjectKey, node: &str) -> Option<&mut NodeRecord> {
        self.by_volume.get_mut(volume)?.nodes.get_mut(node)
    }

    pub(crate) fn add_node(&mut self, volume: &ObjectKey, node: String) {
        let record = self.by_volume.entry(volume.clone()).or_default();
        record.nodes.entry(node).or_default();
    }

    /// Returns whether the node was recorded.
    pub(crate) fn forget_node(&mut self, volume: &ObjectKey, node: &str) -> bool {
        self.by_volume
            .get_mut(volume)
            .is_some_and(|record| record.nodes.remove(node).is_some())
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_volume.is_empty()
    }
}
