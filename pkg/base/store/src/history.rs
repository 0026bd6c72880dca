//! The recent changes of a collection, for watches and for lists at an older revision.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::key;
use crate::value::Entry;

/// The maximum number of changes kept for each collection.
const EVENTS_MAX: usize = 8192;
/// Total size of the previous values kept for each collection, in bytes.
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub revision: u64,
    /// `NAMESPACE/NAME`.
    pub path: Arc<str>,
    /// The object, or its last state if it was deleted. Both contain the revision.
    pub value: Bytes,
    pub deleted: bool,
    /// The previous value; `None` if the object was created.
    pub previous: Option<Entry>,
}

impl Event {
    /// Returns the namespace, which is empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        key::split(&self.path).0
    }

    pub fn name(&self) -> &str {
        key::split(&self.path).1
    }

    fn cost(&self) -> usize {
        self.value.len() + self.path.len() + 128
    }
}

/// The requested revision is no longer in the history, so the client must list again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too old resource version: {asked} ({oldest})")]
pub struct Compacted {
    pub asked: u64,
    /// The oldest revision with a complete history.
    pub oldest: u64,
}

#[derive(Debug)]
pub(crate) struct History {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// `events` has every change after this revision.
    floor: u64,
}

impl History {
    pub(crate) fn new(floor: u64) -> Self {
        Self {
            events: VecDeque::new(),
            bytes: 0,
            floor,
        }
    }

    pub(crate) fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.cost();
        self.events.push_back(event);
        while self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX {
            let Some(old) = self.events.pop_front() else { break };
            self.bytes -= old.cost();
            self.floor = old.revision;
        }
    }

    /// Removes all changes up to `floor`.
    pub(crate) fn compact(&mut self, floor: u64) {
        while self.events.front().is_some_and(|e| e.revision <= floor) {
            let Some(old) = self.events.pop_front() else { break };
            self.bytes -= old.cost();
        }
        self.floor = self.floor.max(floor);
    }

    /// Whether the history after a revision is complete.
    pub(crate) fn check_retained(&self, revision: u64) -> Result<(), Compacted> {
        if revision < self.floor {
            return Err(Compacted {
                asked: revision,
                oldest: self.floor,
            });
        }
        Ok(())
    }

    /// The changes after a revision, oldest first.
    pub(crate) fn after(
        &self,
        revision: u64,
    ) -> Result<impl DoubleEndedIterator<Item = &Arc<Event>>, Compacted> {
        self.check_retained(revision)?;
        let first = self.events.partition_point(|e| e.revision <= revision);
        Ok(self.events.range(first..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(revision: u64, size: usize) -> Arc<Event> {
        Arc::new(Event {
            revision,
            path: "a/b".into(),
            value: Bytes::from(vec![0; size]),
            deleted: false,
            previous: None,
        })
    }

    #[test]
    fn dropped_events_are_reported_as_compacted() {
        let mut history = History::new(5);
        assert!(history.after(4).is_err());
        assert_eq!(history.after(5).unwrap().count(), 0);
        for revision in 6..6 + 2 * EVENTS_MAX as u64 {
            history.push(event(revision, 1));
        }
        let floor = 5 + EVENTS_MAX as u64;
        assert!(history.after(floor - 1).is_err());
        assert_eq!(history.after(floor).unwrap().count(), EVENTS_MAX);
        assert_eq!(
            history.after(floor + 3).unwrap().next().unwrap().revision,
            floor + 4
        );
    }

    #[test]
    fn large_values_shorten_the_history() {
        let mut history = History::new(0);
        for revision in 1..=20 {
            history.push(event(revision, 1 << 20));
        }
        assert!(history.events.len() < 9);
        assert!(history.after(1).is_err());
    }
}
