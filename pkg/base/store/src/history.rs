//! The recent changes of a collection, for watches and for lists at an older revision.
//!
//! A history has three limits: its own size, the total size of all histories ([`limit_total`]), and the age
//! of its changes once it exceeds a small size ([`trim_all`]).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::key;
use crate::value::Entry;

/// The maximum number of changes kept for each collection.
const EVENTS_MAX: usize = 8192;
/// The maximum size of a history, in bytes.
const BYTES_MAX: usize = 8 << 20;
/// The maximum size of all histories together.
const TOTAL_BYTES_MAX: usize = 12 << 20;
/// The size up to which a history is kept at any age: about a hundred changes, which is the minimum of
/// kube-apiserver's watch cache.
const RETAINED_BYTES_MAX: usize = 256 << 10;
/// The size up to which all histories together are kept at any age.
const RETAINED_TOTAL_BYTES_MAX: usize = 1 << 20;
/// A history larger than this indicates a recent burst of writes.
const BURST_BYTES_MIN: usize = 2 * RETAINED_BYTES_MAX;
/// More than this many recent changes also count as a burst, however small they are.
const BURST_EVENTS_MIN: usize = 200;
/// The approximate size of an event's allocations, without its path and values.
const EVENT_OVERHEAD_BYTES: usize = 256;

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

    /// An upper bound of the memory that this event adds to a history. Unless the object was deleted, `value`
    /// is also the stored object, or the `previous` of a later event.
    pub(crate) fn cost(&self) -> usize {
        let previous = self.previous.as_ref().map_or(0, |entry| entry.value.len());
        let values = if self.deleted {
            previous + self.value.len()
        } else {
            previous.max(self.value.len())
        };
        values + self.path.len() + EVENT_OVERHEAD_BYTES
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
    /// The last revision of the latest burst. All changes up to it are removed once they are old.
    burst_end: u64,
}

/// Shortens the largest histories until all of them fit into their common limit. Heavy writes to some
/// collections therefore do not expire the watches of collections that stay within an equal share.
pub(crate) fn limit_total<'a>(histories: impl Iterator<Item = &'a mut History>) {
    let mut histories: Vec<_> = histories.collect();
    while histories.iter().map(|history| history.bytes).sum::<usize>() > TOTAL_BYTES_MAX
        && let Some(largest) = histories.iter_mut().max_by_key(|history| history.bytes)
    {
        largest.remove_oldest();
    }
}

/// Trims the changes up to revision `old` in each history. If the remaining old changes exceed the common
/// limit, they are removed from the histories that have the most.
pub(crate) fn trim_all<'a>(histories: impl Iterator<Item = &'a mut History>, old: u64) {
    let mut old_sizes = Vec::new();
    for history in histories {
        history.trim(old);
        old_sizes.push((history.bytes_up_to(old), history));
    }

    let mut total: usize = old_sizes.iter().map(|(bytes, _)| bytes).sum();
    while total > RETAINED_TOTAL_BYTES_MAX
        && let Some((bytes, largest)) = old_sizes.iter_mut().max_by_key(|(bytes, _)| *bytes)
    {
        largest.remove_up_to(old);
        total -= std::mem::take(bytes);
    }
}

impl History {
    pub(crate) fn new(floor: u64) -> Self {
        Self {
            events: VecDeque::new(),
            bytes: 0,
            floor,
            burst_end: 0,
        }
    }

    pub(crate) fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.cost();
        self.events.push_back(event);
        while self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX {
            self.remove_oldest();
        }
    }

    /// Removes changes up to `old` until the history fits into [`RETAINED_BYTES_MAX`]. A burst is removed
    /// completely, because its last changes would keep pages all over the heap resident.
    fn trim(&mut self, old: u64) {
        let recent = self.events.len() - self.events.partition_point(|event| event.revision <= old);
        if (self.bytes > BURST_BYTES_MIN || recent > BURST_EVENTS_MIN)
            && let Some(last) = self.events.back()
        {
            self.burst_end = last.revision;
        }
        self.remove_up_to(old.min(self.burst_end));

        while self.bytes > RETAINED_BYTES_MAX && self.events.front().is_some_and(|e| e.revision <= old) {
            self.remove_oldest();
        }
    }

    /// Removes all changes up to `floor`.
    pub(crate) fn compact(&mut self, floor: u64) {
        self.remove_up_to(floor);
        self.floor = self.floor.max(floor);
    }

    fn bytes_up_to(&self, revision: u64) -> usize {
        self.events
            .iter()
            .take_while(|event| event.revision <= revision)
            .map(|event| event.cost())
            .sum()
    }

    fn remove_up_to(&mut self, revision: u64) {
        while self.events.front().is_some_and(|e| e.revision <= revision) {
            self.remove_oldest();
        }

        if self.events.len() < self.events.capacity() / 4 {
            self.events.shrink_to_fit();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some(oldest) = self.events.pop_front() {
            self.bytes -= oldest.cost();
            self.floor = self.floor.max(oldest.revision);
        }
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
    fn a_large_value_counts_while_it_is_the_previous_one() {
        let mut shrunk = Event::clone(&event(2, 1));
        shrunk.previous = Some(Entry {
            revision: 1,
            value: Bytes::from(vec![0; 1 << 20]),
        });
        assert!(shrunk.cost() > 1 << 20);
    }

    #[test]
    fn large_values_in_many_collections_leave_the_others_their_history() {
        let mut histories: Vec<History> = (0..60).map(|_| History::new(0)).collect();
        for revision in 1..=1000 {
            histories[0].push(event(revision, 1000));
        }

        let large = event(0, 3 << 19);
        for revision in 1001..2000 {
            let mut change = Event::clone(&large);
            change.revision = revision;
            histories[1 + usize::try_from(revision % 59).unwrap()].push(Arc::new(change));
            limit_total(histories.iter_mut());
            assert!(histories.iter().map(|history| history.bytes).sum::<usize>() <= TOTAL_BYTES_MAX);
        }
        assert_eq!(histories[0].after(0).unwrap().count(), 1000);
    }

    #[test]
    fn a_small_history_stays_and_a_burst_expires_completely() {
        let mut history = History::new(0);
        for revision in 1..=100 {
            history.push(event(revision, 1000));
        }
        history.trim(100);
        assert_eq!(history.after(0).unwrap().count(), 100);

        for revision in 101..=1000 {
            history.push(event(revision, 1000));
        }
        history.trim(990);
        assert!(history.after(989).is_err());
        assert_eq!(history.after(990).unwrap().count(), 10, "recent changes stay");

        history.push(event(1005, 1000));
        history.trim(2000);
        assert_eq!(history.after(1000).unwrap().count(), 1);
        assert!(history.events.capacity() < 8);
    }

    #[test]
    fn a_burst_of_small_changes_expires_too() {
        let mut history = History::new(0);
        for revision in 1..=300 {
            history.push(event(revision, 10));
        }

        history.trim(0);
        assert_eq!(history.after(0).unwrap().count(), 300);

        history.trim(300);
        assert!(history.events.is_empty());
    }

    #[test]
    fn a_quiet_collection_always_has_its_last_changes() {
        let mut history = History::new(0);
        for revision in 1..=1000 {
            history.push(event(revision, 1000));
            history.trim(revision);
            assert!(history.after(revision.saturating_sub(200)).is_ok());
            assert!(history.bytes <= RETAINED_BYTES_MAX);
        }
    }

    #[test]
    fn old_changes_of_many_collections_are_limited_together() {
        let mut histories: Vec<History> = (0..60).map(|_| History::new(0)).collect();
        histories[0].push(event(1, 1000));
        for revision in 2..=5000 {
            histories[1 + usize::try_from(revision % 59).unwrap()].push(event(revision, 1000));
        }

        // Recent changes do not count.
        histories[1].push(event(5001, 4 << 20));

        trim_all(histories.iter_mut(), 5000);

        let old: usize = histories.iter().map(|history| history.bytes_up_to(5000)).sum();
        assert!((RETAINED_TOTAL_BYTES_MAX / 2..=RETAINED_TOTAL_BYTES_MAX).contains(&old));
        assert_eq!(histories[0].after(0).unwrap().count(), 1);
        assert_eq!(histories[1].after(5000).unwrap().count(), 1);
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
