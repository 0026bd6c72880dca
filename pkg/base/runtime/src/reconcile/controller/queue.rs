//! A work queue of keys: each is queued once, processed by one worker at a time, and retried with exponential
//! back-off.
//!
//! kube-runtime's scheduler times and deduplicates the retries. Keys that are ready wait in a FIFO queue
//! instead, because the scheduler returns due keys in no particular order, so a backlog could starve a key.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use super::retries::{Retries, RetryId};

/// Delay after the first failure. It doubles with each further one.
const RETRY_FIRST: Duration = Duration::from_millis(50);
/// The maximum retry delay. It is short, so that work resumes soon after an outage.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// The maximum retry delay after a refusal. Controllers do not watch quotas or roles, so a lifted restriction
/// may go unnoticed for this long.
const RETRY_REFUSED_MAX: Duration = Duration::from_secs(60);
/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 64;

/// The outcome of an attempt.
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
    queued: BTreeSet<K>,
    /// Keys that are being processed; true if they were queued again in the meantime.
    active: BTreeMap<K, bool>,
    failing: BTreeMap<K, RetryState>,
    /// The keys in `failing`. The scheduler cannot cancel a retry, so IDs that are missing here are ignored.
    by_retry_id: BTreeMap<RetryId, K>,
    retries: Retries,
}

struct RetryState {
    /// The number of consecutive failures.
    count: u32,
    retry_id: RetryId,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self {
            ready: VecDeque::new(),
            queued: BTreeSet::new(),
            active: BTreeMap::new(),
            failing: BTreeMap::new(),
            by_retry_id: BTreeMap::new(),
            retries: Retries::new(),
        }
    }
}

impl<K: Clone + Ord> Queue<K> {
    /// Queues a key after a change, which may have removed the cause of a failure.
    pub(crate) fn add(&mut self, key: K) {
        if let Some(is_dirty) = self.active.get_mut(&key) {
            *is_dirty = true;
        } else if self.queued.insert(key.clone()) {
            self.ready.push_back(key);
        }
    }

    /// Queues a key although nothing has changed. A failing key waits for its retry instead.
    pub(crate) fn add_unless_failing(&mut self, key: K) {
        if !self.failing.contains_key(&key) {
            self.add(key);
        }
    }

    /// Waits until retries are due, and queues their keys. Cancel safe.
    pub(crate) async fn queue_retries(&mut self) {
        std::future::poll_fn(|context| {
            let mut result = Poll::Pending;
            while let Poll::Ready(Some(id)) = self.retries.poll_due(context) {
                // A running attempt counts as the retry, and schedules the next one if it fails.
                if let Some(key) = self.by_retry_id.get(&id)
                    && !self.active.contains_key(key)
                {
                    self.add(key.clone());
                    result = Poll::Ready(());
                }
            }
            result
        })
        .await;
    }

    /// Returns the next key to process. It is active until [`done`](Self::done).
    pub(crate) fn take(&mut self) -> Option<K> {
        let key = self.ready.pop_front()?;
        if self.ready.is_empty() {
            self.ready.shrink_to(IDLE_CAPACITY);
        }

        self.queued.remove(&key);
        self.active.insert(key.clone(), false);
        Some(key)
    }

    /// Ends the attempt on a key, and returns the number of its consecutive failures.
    pub(crate) fn done(&mut self, key: K, attempt: Attempt) -> u32 {
        let is_dirty = self.active.remove(&key).unwrap_or_default();
        let failures = match attempt {
            Attempt::Succeeded => {
                if let Some(failing) = self.failing.remove(&key) {
                    self.by_retry_id.remove(&failing.retry_id);
                    if self.failing.is_empty() {
                        // The scheduler never shrinks its tables.
                        self.retries = Retries::new();
                    }
                }
                0
            }
            Attempt::Failed => self.schedule_retry(&key, RETRY_MAX),
            Attempt::Refused => self.schedule_retry(&key, RETRY_REFUSED_MAX),
        };

        if is_dirty {
            self.add(key);
        }
        failures
    }

    /// Records a failure. Returns the number of consecutive failures.
    fn schedule_retry(&mut self, key: &K, delay_max: Duration) -> u32 {
        let failing = self.failing.entry(key.clone()).or_insert_with(|| {
            let retry_id = self.retries.new_id();
            self.by_retry_id.insert(retry_id, key.clone());
            RetryState { count: 0, retry_id }
        });

        let delay = RETRY_FIRST.saturating_mul(2u32.saturating_pow(failing.count));
        self.retries
            .schedule(failing.retry_id, Instant::now() + delay.min(delay_max));
        failing.count = failing.count.saturating_add(1);
        failing.count
    }

    /// Returns the number of queued keys, without those that wait for a retry.
    pub(crate) fn depth(&self) -> usize {
        self.ready.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Whether a retry becomes due within `timeout` of simulated time.
    async fn retries_within(queue: &mut Queue<&str>, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, queue.queue_retries()).await.is_ok()
    }

    fn attempt(queue: &mut Queue<&str>, result: Attempt) {
        assert_eq!(queue.take(), Some("a"));

        queue.done("a", result);
    }

    #[test]
    fn keys_are_taken_in_order_by_one_worker_at_a_time() {
        let mut queue = Queue::default();
        for key in ["a", "b", "a"] {
            queue.add(key);
        }

        assert_eq!(queue.take(), Some("a"));
        assert_eq!(queue.take(), Some("b"));
        assert_eq!(queue.take(), None);

        queue.add("a");
        assert_eq!(queue.take(), None);
        assert_eq!(queue.depth(), 0);

        queue.done("a", Attempt::Succeeded);
        attempt(&mut queue, Attempt::Succeeded);
        assert_eq!(queue.take(), None);
    }

    #[test]
    fn a_backlog_leaves_no_capacity_behind() {
        let mut queue = Queue::default();
        (0..10_000).for_each(|key| queue.add(key));
        while let Some(key) = queue.take() {
            queue.done(key, Attempt::Succeeded);
        }
        assert!(queue.ready.capacity() <= IDLE_CAPACITY);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_back_off_until_a_success() {
        let mut queue = Queue::default();
        for _ in 0..2 {
            queue.add("a");
            let mut delays = Vec::new();
            for _ in 0..12 {
                attempt(&mut queue, Attempt::Failed);
                let failed_at = Instant::now();
                assert!(retries_within(&mut queue, HOUR).await);
                delays.push(failed_at.elapsed().as_millis());
            }

            assert_eq!(delays[..3], [50, 100, 200]);
            assert_eq!(delays[11], 10_000);
            attempt(&mut queue, Attempt::Succeeded);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changes_of_a_failing_key_do_not_multiply_its_retries() {
        let mut queue = Queue::default();
        for _ in 0..30 {
            queue.add("a");
            attempt(&mut queue, Attempt::Refused);
        }

        // Expect one retry at the earliest deadline, and then one a minute.
        let deadline = Instant::now() + Duration::from_secs(630);
        let mut attempts = 0;
        while retries_within(&mut queue, deadline - Instant::now()).await {
            attempts += 1;
            attempt(&mut queue, Attempt::Refused);
            queue.add_unless_failing("a");
            assert_eq!(queue.depth(), 0);
        }
        assert_eq!(attempts, 11);
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_cancels_the_pending_retry() {
        let mut queue = Queue::default();
        for result in [Attempt::Failed, Attempt::Succeeded] {
            queue.add("a");
            attempt(&mut queue, result);
        }
        assert!(!retries_within(&mut queue, HOUR).await);
        assert!(queue.failing.is_empty());
        assert!(queue.by_retry_id.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_attempt_counts_as_the_retry() {
        let mut queue = Queue::default();
        queue.add("a");
        attempt(&mut queue, Attempt::Failed);

        queue.add("a");
        assert_eq!(queue.take(), Some("a"));
        assert!(!retries_within(&mut queue, HOUR).await);

        queue.done("a", Attempt::Failed);
        assert_eq!(queue.depth(), 0);
        assert!(retries_within(&mut queue, HOUR).await);
    }
}
