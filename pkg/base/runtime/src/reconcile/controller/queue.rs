//! A work queue of keys: each is queued once, processed by one worker at a time, and retried with exponential back-off.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

use super::deadlines::Deadlines;

/// Delay after the first failure. It doubles with each further one.
const RETRY_FIRST: Duration = Duration::from_millis(50);
/// Short, so that work resumes soon after an outage.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Controllers do not watch quotas or roles, so this is also how long the end of a refusal may go unnoticed.
const RETRY_REFUSED_MAX: Duration = Duration::from_secs(60);

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    Succeeded,
    /// The server is unreachable, overloaded or failing.
    Failed,
    /// The server rejected the request itself.
    Refused,
}

pub(crate) struct Queue<K> {
    ready: VecDeque<K>,
    /// The keys in `ready`.
    queued: HashSet<K>,
    /// Keys that are being processed; true if they were queued again in the meantime.
    active: HashMap<K, bool>,
    retries: Deadlines<K, Instant>,
    /// Consecutive failures.
    failures: HashMap<K, u32>,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self {
            ready: VecDeque::new(),
            queued: HashSet::new(),
            active: HashMap::new(),
            retries: Deadlines::default(),
            failures: HashMap::new(),
        }
    }
}

impl<K: Clone + Eq + Ord + Hash> Queue<K> {
    /// Queues a key after a change, which may have removed the cause of a failure. The attempt replaces a pending retry.
    pub(crate) fn add(&mut self, key: K) {
        if let Some(again) = self.active.get_mut(&key) {
            *again = true;
        } else if self.queued.insert(key.clone()) {
            self.retries.set(&key, None);
            self.ready.push_back(key);
        }
    }

    /// Queues a key although nothing has changed. A failing key waits for its retry instead.
    pub(crate) fn add_unless_failing(&mut self, key: K) {
        if !self.failures.contains_key(&key) {
            self.add(key);
        }
    }

    /// Queues the keys whose retries are due.
    pub(crate) fn release_due(&mut self, now: Instant) {
        while let Some(key) = self.retries.pop_due(now) {
            self.add(key);
        }
    }

    /// The next key to process, until [`done`](Self::done).
    pub(crate) fn take(&mut self, now: Instant) -> Option<K> {
        self.release_due(now);
        let key = self.ready.pop_front()?;
        self.queued.remove(&key);
        self.active.insert(key.clone(), false);
        Some(key)
    }

    /// Returns the number of consecutive failures.
    pub(crate) fn done(&mut self, key: K, attempt: Attempt, now: Instant) -> u32 {
        let again = self.active.remove(&key).unwrap_or_default();
        let delay_max = match attempt {
            Attempt::Succeeded => None,
            Attempt::Failed => Some(RETRY_MAX),
            Attempt::Refused => Some(RETRY_REFUSED_MAX),
        };

        let failures = self.failures.remove(&key).unwrap_or_default();
        let failures = delay_max.map_or(0, |delay_max| {
            let delay = RETRY_FIRST.saturating_mul(2u32.saturating_pow(failures));
            self.retries.set(&key, Some(now + delay.min(delay_max)));
            self.failures.insert(key.clone(), failures.saturating_add(1));
            failures.saturating_add(1)
        });

        if again {
            self.add(key);
        }
        failures
    }

    /// When the next retry is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.retries.earliest()
    }

    /// Queued keys, without retries.
    pub(crate) fn depth(&self) -> usize {
        self.ready.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_worker_at_a_time() {
        let now = Instant::now();
        let mut queue = Queue::default();
        queue.add("a");
        queue.add("a");
        assert_eq!((queue.take(now), queue.take(now)), (Some("a"), None));
        queue.add("a");
        assert_eq!((queue.take(now), queue.depth()), (None, 0));
        queue.done("a", Attempt::Succeeded, now);
        assert_eq!((queue.take(now), queue.take(now)), (Some("a"), None));
        queue.done("a", Attempt::Succeeded, now);
        assert_eq!((queue.take(now), queue.next_due()), (None, None));
    }

    #[test]
    fn retries_back_off() {
        let start = Instant::now();
        let mut queue = Queue::default();
        queue.add("a");
        let mut now = start;
        let mut delays = Vec::new();
        for _ in 0..12 {
            assert_eq!(queue.take(now), Some("a"));
            queue.done("a", Attempt::Failed, now);
            let due = queue.next_due().unwrap();
            assert_eq!(queue.take(due - Duration::from_millis(1)), None);
            delays.push((due - now).as_millis());
            now = due;
        }
        assert_eq!(delays[..3], [50, 100, 200]);
        assert_eq!(delays[11], 10_000);
        queue.take(now);
        queue.done("a", Attempt::Succeeded, now);
        queue.add("a");
        queue.take(now);
        queue.done("a", Attempt::Failed, now);
        assert_eq!(queue.next_due(), Some(now + RETRY_FIRST));
    }

    #[test]
    fn changes_of_a_failing_key_do_not_multiply_its_retries() {
        let start = Instant::now();
        let mut queue = Queue::default();
        for change in 0..30 {
            let now = start + Duration::from_millis(change);
            queue.add("a");
            assert_eq!(queue.take(now), Some("a"));
            queue.done("a", Attempt::Refused, now);
        }

        let mut attempts = 0;
        for second in 1..=601 {
            let now = start + Duration::from_secs(second);
            queue.add_unless_failing("a");
            while let Some(key) = queue.take(now) {
                attempts += 1;
                queue.done(key, Attempt::Refused, now);
            }
        }
        assert_eq!(attempts, 10);

        queue.add("a");
        queue.take(start);
        queue.done("a", Attempt::Succeeded, start);
        assert_eq!(queue.next_due(), None);
    }
}
