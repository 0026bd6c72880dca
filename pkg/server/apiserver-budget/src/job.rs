//! The work of one request: the memory of its decoded objects, and the threads on which it computes.
//!
//! A job starts on the runtime's worker threads, where most requests also finish. Once it is
//! [offloaded](Job::offload), each poll of its future acquires a CPU permit and runs in `block_in_place`. A
//! job that waits for a lock, the disk or a webhook holds no permit.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use svcnet_api::ApiError;
use svcnet_apiserver_object::weight;
use svcnet_store::Entry;
use svcnet_sync::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

use super::PriorityLevel;
use super::memory::{Grant, Reservation};

/// The copies of an object that a write holds at its peak: the body, the stored object, the new one, and one
/// that is being derived from it.
pub const WRITE_COPIES: usize = 4;
/// The copies of an object that converting, selecting or rendering it holds at its peak.
const READ_COPIES: usize = 3;
/// How much JSON a job may parse on the runtime's threads, in bytes. The memory for that is
/// not reserved, because only one such object for each thread exists at a time.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// How much JSON an offloaded job parses before it yields its CPU permit, in bytes.
const YIELD_AFTER_BYTES: usize = 256 << 10;
/// A job that reserves more than this many bytes is offloaded.
const INLINE_MEMORY_MAX: usize = 1 << 20;

/// After a job that has reserved this many bytes, free memory is returned to the kernel.
const TRIM_BYTES_MIN: usize = 4 << 20;

tokio::task_local! {
    static CURRENT: Job;
}

/// Clones refer to the same job.
#[derive(Debug, Clone)]
pub struct Job {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    level: Arc<PriorityLevel>,
    client: Arc<str>,
    deadline: Option<Instant>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    is_offloaded: bool,
    /// See [`Job::record_commit`].
    is_committed: bool,
    /// The JSON that was parsed since the job last yielded, in bytes.
    parsed: usize,
    /// The revision of the stored object for whose write memory is reserved.
    prepared_revision: Option<u64>,
    /// The largest weight of stored objects that the job has prepared to read at once.
    heaviest_read: usize,
    /// The largest total that the job has requested, except for parsing its body.
    needed: usize,
    reservation: Reservation,
}

impl Job {
    pub(super) fn new(level: Arc<PriorityLevel>, client: Arc<str>, deadline: Option<Instant>) -> Self {
        let inner = Inner {
            level,
            client,
            deadline,
            state: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The job that is [running](Self::run) in the current task, if any.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Runs the job's future, and then releases its memory. Within a running job, it only awaits the future:
    /// a task that needed two CPU permits could deadlock.
    pub async fn run<T>(&self, future: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
        if Self::current().is_some() {
            return future.await;
        }

        CURRENT.scope(self.clone(), self.drive(future)).await
    }

    async fn drive<T>(&self, mut future: Pin<&mut (dyn Future<Output = T> + Send + '_)>) -> T {
        loop {
            let is_offloaded = self.inner.state.lock().is_offloaded;
            // Other jobs may be waiting for the overflow slot, so its holder does not queue for a CPU permit.
            let has_overflow_slot = self.inner.state.lock().reservation.has_overflow_slot();
            let permit = if is_offloaded && !has_overflow_slot {
                Some(self.inner.level.cpu_permits.acquire(&self.inner.client, 1).await)
            } else {
                None
            };

            let mut polled = Poll::Pending;
            poll_fn(|context| {
                if is_offloaded {
                    run_blocking(&mut || polled = self.poll_once(future.as_mut(), context));
                } else {
                    polled = self.poll_once(future.as_mut(), context);
                }
                Poll::Ready(())
            })
            .await;
            drop(permit);

            if let Poll::Ready(output) = polled {
                return output;
            }
            // The future has registered this task's waker.
            until_woken().await;
        }
    }

    /// Polls the job's future, and releases the job's memory if the future has completed.
    fn poll_once<T>(
        &self,
        future: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
        context: &mut Context<'_>,
    ) -> Poll<T> {
        let polled = future.poll(context);
        if polled.is_ready() {
            self.release();
        }
        polled
    }

    /// Moves the rest of the job off the runtime's threads.
    pub async fn offload(&self) {
        let was_offloaded = std::mem::replace(&mut self.inner.state.lock().is_offloaded, true);
        if !was_offloaded {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until a total of `bytes` is reserved. The caller must not hold an object's lock, for which the
    /// holder of the overflow slot may wait.
    pub async fn reserve(&self, bytes: usize) -> Result<(), ApiError> {
        if !self.try_reserve(bytes) {
            let reserved = self.reserved();
            let Inner { level, client, .. } = &*self.inner;
            let grant = level
                .jobs
                .acquire(client, reserved, bytes - reserved, self.inner.deadline)
                .await?;
            self.inner.state.lock().reservation.add(grant);
        }

        if bytes > INLINE_MEMORY_MAX {
            self.offload().await;
        }

        Ok(())
    }

    /// Reserves a total of `bytes` if that is possible without waiting.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let State {
            reservation,
            is_committed,
            needed,
            ..
        } = &mut *self.inner.state.lock();
        *needed = bytes.max(*needed);
        let missing = reservation.missing(bytes);
        if missing == 0 {
            return true;
        }

        let Inner { level, client, .. } = &*self.inner;
        let grant = match level.jobs.try_acquire(client, reservation.bytes(), missing) {
            Some(grant) => grant,
            None if *is_committed => Grant::Bytes(missing, level.jobs.pool.charge(client, missing)),
            None => return false,
        };
        reservation.add(grant);
        true
    }

    /// Like [`Self::reserve`], for memory that is free again once the request's body is decoded.
    pub(super) async fn reserve_for_parser(&self, bytes: usize) -> Result<(), ApiError> {
        let needed = self.inner.state.lock().needed;
        self.reserve(bytes).await?;
        self.inner.state.lock().needed = needed;
        Ok(())
    }

    /// Call before waiting for a webhook. Releases the parser's memory, and also the overflow slot unless the
    /// decoded objects do not fit into the pool.
    pub fn prepare_wait(&self) {
        let Inner {
            level, client, state, ..
        } = &*self.inner;
        let mut state = state.lock();
        let needed = state.needed;
        let had_overflow_slot = state.reservation.has_overflow_slot();
        state.reservation.shrink(needed, &level.jobs.pool, client);
        let must_trim = had_overflow_slot && state.is_offloaded;
        drop(state);

        if must_trim {
            svcnet_netlink::memory::trim_heap();
        }
    }

    /// Records that the job's write has been committed. Later reservations always succeed, because a client
    /// that got 429 would repeat the write.
    pub fn record_commit(&self) {
        self.inner.state.lock().is_committed = true;
    }

    /// Whether the job has left the runtime's workers.
    pub fn is_offloaded(&self) -> bool {
        self.inner.state.lock().is_offloaded
    }

    pub fn reserved(&self) -> usize {
        self.inner.state.lock().reservation.bytes()
    }

    /// Call before scanning or parsing this much text. Offloads a job that has much to parse, and
    /// periodically yields its CPU permit.
    pub async fn pace(&self, bytes: usize) {
        let must_yield = {
            let mut state = self.inner.state.lock();
            state.parsed = state.parsed.saturating_add(bytes);

            let allowed = if state.is_offloaded {
                YIELD_AFTER_BYTES
            } else {
                INLINE_BYTES_MAX
            };

            let is_exhausted = state.parsed > allowed;
            if is_exhausted {
                state.is_offloaded = true;
                state.parsed = 0;
            }
            is_exhausted
        };

        if must_yield {
            tokio::task::yield_now().await;
        }
    }

    /// Call before parsing a stored object that is dropped again before the next `await`.
    pub async fn prepare_read(&self, json: &[u8]) -> Result<(), ApiError> {
        self.pace(json.len()).await;
        if json.len() <= INLINE_BYTES_MAX {
            return Ok(());
        }

        self.reserve_read(weight::of_json(json, usize::MAX)).await
    }

    /// Reserves the memory for reading objects of this weight.
    pub async fn reserve_read(&self, weight: usize) -> Result<(), ApiError> {
        self.record_read(weight);
        self.reserve(weight.saturating_mul(READ_COPIES)).await
    }

    pub fn heaviest_read(&self) -> usize {
        self.inner.state.lock().heaviest_read
    }

    fn record_read(&self, weight: usize) {
        let mut state = self.inner.state.lock();
        state.heaviest_read = state.heaviest_read.max(weight);
    }

    /// Reserves the memory for a write with a body of this weight, and with the object that is stored now.
    pub async fn prepare_write(&self, body_weight: usize, stored: Option<Entry>) -> Result<(), ApiError> {
        let revision = stored.as_ref().map(|entry| entry.revision);
        let mut weight = body_weight;

        if let Some(entry) = stored {
            self.pace(entry.value.len()).await;
            let stored_weight = weight::of_json(&entry.value, usize::MAX);
            self.record_read(stored_weight);
            weight = weight.max(stored_weight);
        }

        self.reserve(weight.saturating_mul(WRITE_COPIES)).await?;
        self.inner.state.lock().prepared_revision = revision;
        Ok(())
    }

    /// Whether a write of this stored object is prepared, or could be prepared without waiting.
    pub fn try_prepare_write(&self, stored: &Entry) -> bool {
        let is_offloaded = {
            let state = self.inner.state.lock();
            if state.prepared_revision == Some(stored.revision) {
                return true;
            }
            state.is_offloaded
        };

        if !is_offloaded && stored.value.len() > INLINE_BYTES_MAX {
            return false;
        }

        let weight = weight::of_json(&stored.value, usize::MAX);
        self.try_reserve(weight.saturating_mul(WRITE_COPIES))
    }

    /// Releases the job's memory. The caller must hold no decoded objects.
    pub fn release(&self) {
        let mut state = self.inner.state.lock();
        let reservation = std::mem::take(&mut state.reservation);
        let is_offloaded = state.is_offloaded;
        state.prepared_revision = None;
        state.needed = 0;
        drop(state);

        // The next large job may allocate in another arena of the C library.
        if is_offloaded && (reservation.has_overflow_slot() || reservation.bytes() >= TRIM_BYTES_MIN) {
            svcnet_netlink::memory::trim_heap();
        }
    }
}

/// Hands the runtime's other tasks to another thread while `work` runs. Unlike `spawn_blocking`, this lets
/// `work` borrow. A runtime with one thread, as in tests, cannot do that.
fn run_blocking(work: &mut dyn FnMut()) {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        work();
    } else {
        tokio::task::block_in_place(work);
    }
}

/// Returns `Pending` once, without arranging for a wakeup.
async fn until_woken() {
    let mut is_woken = false;
    poll_fn(|_| {
        if is_woken {
            return Poll::Ready(());
        }
        is_woken = true;
        Poll::Pending
    })
    .await;
}
