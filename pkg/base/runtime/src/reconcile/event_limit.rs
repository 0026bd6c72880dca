//! Limits the rate of Events about each object, with the parameters of client-go's
//! `EventSourceObjectSpamFilter`.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::Instant;

const BURST: u32 = 25;
/// The time in which a bucket regains one Event.
const REFILL: Duration = Duration::from_secs(300);
const BUCKETS_MAX: usize = 4096;

/// A token bucket for each object and type of Event, so that routine Events cannot suppress warnings.
#[derive(Debug, Default)]
pub(crate) struct EventLimit {
    /// When each bucket is full again.
    full_at: HashMap<u64, Instant>,
}

impl EventLimit {
    /// Takes a token, if there is one.
    pub(crate) fn try_acquire(
        &mut self,
        object_ref: &ObjectReference,
        is_warning: bool,
        now: Instant,
    ) -> bool {
        let mut hasher = DefaultHasher::new();
        object_ref.kind.hash(&mut hasher);
        object_ref.namespace.hash(&mut hasher);
        object_ref.name.hash(&mut hasher);
        object_ref.uid.hash(&mut hasher);
        is_warning.hash(&mut hasher);

        if self.full_at.len() >= BUCKETS_MAX {
            self.evict();
        }

        let full_at = self.full_at.entry(hasher.finish()).or_insert(now);
        let next = (*full_at).max(now) + REFILL;
        let is_allowed = next <= now + REFILL * BURST;
        if is_allowed {
            *full_at = next;
        }
        is_allowed
    }

    /// Drops the fuller half of the buckets. Objects that are being limited stay limited.
    fn evict(&mut self) {
        let mut buckets: Vec<(u64, Instant)> = self.full_at.drain().collect();
        buckets.sort_by_key(|(_, full_at)| *full_at);
        self.full_at.extend(buckets.into_iter().skip(BUCKETS_MAX / 2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: usize) -> ObjectReference {
        ObjectReference {
            name: Some(name.to_string()),
            ..ObjectReference::default()
        }
    }

    /// Returns how many of 100 Events about one object are allowed.
    fn count_allowed(limit: &mut EventLimit, is_warning: bool, now: Instant) -> usize {
        let mut count = 0;
        for _ in 0..100 {
            if limit.try_acquire(&object(0), is_warning, now) {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn an_object_gets_a_burst_and_then_one_event_in_five_minutes() {
        let mut limit = EventLimit::default();
        let start = Instant::now();

        for (seconds, expected) in [(0, 25), (299, 0), (300, 1), (900, 2)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                count_allowed(&mut limit, true, now),
                expected,
                "after {seconds} s"
            );
        }

        // Normal Events have their own bucket.
        let now = start + Duration::from_secs(900);
        assert_eq!(count_allowed(&mut limit, false, now), 25);

        let much_later = start + Duration::from_secs(100_000);
        assert_eq!(count_allowed(&mut limit, true, much_later), 25);
    }

    #[test]
    fn other_objects_neither_grow_the_map_nor_lift_a_limit() {
        let mut limit = EventLimit::default();
        let now = Instant::now();
        while limit.try_acquire(&object(0), true, now) {}

        assert!((1..3 * BUCKETS_MAX).all(|name| limit.try_acquire(&object(name), true, now)));
        assert!(limit.full_at.len() <= BUCKETS_MAX);
        assert!(!limit.try_acquire(&object(0), true, now));
    }
}
