//! The objects that the garbage collector has to check. Each is queued at most once, and has at most one
//! retry deadline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::index::Id;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Queue {
    ready: VecDeque<Id>,
    /// The members of `ready`.
    queued: BTreeSet<Id>,
    /// The latest delay and deadline of each object whose last check failed.
    failed: BTreeMap<Id, (Duration, Instant)>,
    deadlines: BTreeSet<(Instant, Id)>,
}

impl Queue {
    pub(super) fn push(&mut self, id: Id) {
        if self.queued.insert(id.clone()) {
            self.ready.push_back(id);
        }
    }

    /// The next object that has changed or is due for a retry.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Id> {
        while self.next_retry().is_some_and(|deadline| deadline <= now)
            && let Some((_, id)) = self.deadlines.pop_first()
        {
            self.push(id);
        }

        let id = self.ready.pop_front()?;
        if self.ready.is_empty() {
            self.ready.shrink_to(IDLE_CAPACITY);
        }

        self.queued.remove(&id);
        Some(id)
    }

    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Schedules a retry with exponential back-off. Returns whether this is the object's first failure in a
    /// row.
    pub(super) fn retry(&mut self, id: &Id, now: Instant) -> bool {
        let previous = self.cancel_retry(id);
        let delay = previous.map_or(RETRY_DELAY_MIN, |delay| (delay * 2).min(RETRY_DELAY_MAX));
        self.failed.insert(id.clone(), (delay, now + delay));
        self.deadlines.insert((now + delay, id.clone()));
        previous.is_none()
    }

    /// Resets the back-off of an object. Returns its latest delay if it was failing.
    pub(super) fn cancel_retry(&mut self, id: &Id) -> Option<Duration> {
        let (delay, deadline) = self.failed.remove(id)?;
        self.deadlines.remove(&(deadline, id.clone()));
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::by_kind;
    use svcnet_api::types::ObjectKey;

    use super::super::index::Resource;
    use super::*;

    #[test]
    fn a_failing_object_backs_off_with_one_deadline() {
        let id = Id {
            resource: Resource::Stored(by_kind("v1", "ConfigMap").unwrap()),
            key: svcnet_runtime::SharedKey::of(&ObjectKey::new("default", "a")),
        };
        let mut queue = Queue::default();
        let now = Instant::now();

        queue.push(id.clone());
        queue.push(id.clone());
        assert_eq!(queue.pop(now), Some(id.clone()));
        assert_eq!(queue.pop(now), None);

        assert!(queue.retry(&id, now));
        assert!(!queue.retry(&id, now), "only the first failure is logged");
        assert_eq!(queue.pop(now + RETRY_DELAY_MIN), None);
        assert_eq!(queue.pop(now + 2 * RETRY_DELAY_MIN), Some(id.clone()));
        assert_eq!(queue.next_retry(), None);

        for _ in 0..100 {
            queue.retry(&id, now);
        }
        assert_eq!(queue.next_retry(), Some(now + RETRY_DELAY_MAX));
        assert_eq!(queue.cancel_retry(&id), Some(RETRY_DELAY_MAX));
        assert!(queue.failed.is_empty());
        assert!(queue.deadlines.is_empty());
    }
}
