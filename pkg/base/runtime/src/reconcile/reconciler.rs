//! The loop of a role that keeps something in its desired state: nftables tables, links, an object of the
//! API.
//!
//! A role implements how to apply an event to its model and how to sync. [`reconcile`] waits for the initial
//! lists, coalesces bursts of events, retries with back-off, logs a failure and its recovery once, and
//! updates the role's readiness.

use std::error::Error;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::backoff::Backoff;
use crate::{Component, reason};

/// The maximum number of events before a sync, so that a flood cannot delay it forever.
const BATCH_MAX: usize = 4096;
/// The interval of syncs without events.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The reaction to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// The event changes nothing, or is already applied.
    Nothing,
    /// Sync now, or after the back-off if the last sync failed.
    Sync,
    /// Sync within this time, even after a failure, because the event may have removed its cause.
    SyncWithin(Duration),
}

/// Why a sync did not reach the desired state.
#[derive(Debug)]
pub enum SyncError {
    /// Waiting for an event, as in `waiting for a pod CIDR for this node`.
    Waiting(String),
    /// Waiting for something that triggers no event and should happen soon.
    NotYet(String),
    Failed(String),
}

impl<E: Error + 'static> From<E> for SyncError {
    fn from(error: E) -> Self {
        Self::Failed(reason(&error))
    }
}

/// A role that keeps something in its desired state.
pub trait Reconciler {
    /// The interval between calls of [`check`](Self::check).
    const CHECK_INTERVAL: Duration;

    /// Waits for the next event and applies it to the model. `None` ends the loop.
    ///
    /// Dropping the future must not lose an event: await only the event itself.
    fn next(&mut self) -> impl Future<Output = Option<Trigger>> + Send;

    /// Applies the changes of a batch of events, for a role that can do so without a sync.
    fn apply_pending(&mut self) -> impl Future<Output = Trigger> + Send {
        std::future::ready(Trigger::Nothing)
    }

    /// Whether all initial lists have arrived. Until then, an object may just be late, so nothing is synced.
    fn is_listed(&self) -> bool;

    /// Compares the desired with the observed state, and applies the difference.
    fn sync(&mut self) -> impl Future<Output = Result<(), SyncError>> + Send;

    /// Checks for changes that trigger no event.
    fn check(&mut self) -> Trigger;
}

/// Runs a role until shutdown, or until it has no more events.
pub async fn reconcile(role: &mut impl Reconciler, component: &Component, shutdown: &CancellationToken) {
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = run(role, component) => {}
    }
}

async fn run<R: Reconciler>(role: &mut R, component: &Component) {
    let mut schedule = Schedule {
        next: Instant::now(),
        backoff: Backoff::default(),
        has_failed: false,
    };
    let mut checks = crate::ticks::every(R::CHECK_INTERVAL);

    loop {
        let is_listed = role.is_listed();
        if is_listed && schedule.next <= Instant::now() {
            let result = role.sync().await;
            schedule.record_result(result, component);
        }

        tokio::select! {
            trigger = role.next() => {
                let Some(trigger) = trigger else { return };
                schedule.trigger(trigger);

                for _ in 1..BATCH_MAX {
                    // Tokio's cooperative budget would end the batch early.
                    match unconstrained(role.next()).now_or_never() {
                        Some(Some(trigger)) => schedule.trigger(trigger),
                        Some(None) => return,
                        None => break,
                    }
                }

                schedule.trigger(role.apply_pending().await);
            }
            _ = checks.tick(), if is_listed => schedule.trigger(role.check()),
            () = sleep_until(schedule.next), if is_listed => {}
        }
    }
}

/// When to sync next.
struct Schedule {
    next: Instant,
    backoff: Backoff,
    /// Whether the next sync waits for the back-off rather than for an event.
    has_failed: bool,
}

impl Schedule {
    fn trigger(&mut self, trigger: Trigger) {
        let within = match trigger {
            Trigger::Nothing => return,
            Trigger::Sync if self.has_failed => return,
            Trigger::Sync => Duration::ZERO,
            Trigger::SyncWithin(within) => within,
        };
        self.next = self.next.min(Instant::now() + within);
    }

    fn record_result(&mut self, result: Result<(), SyncError>, component: &Component) {
        let role = component.name();
        self.has_failed = false;
        let mut delay = RESYNC_INTERVAL;

        match result {
            Ok(()) => {
                if self.backoff.reset() {
                    tracing::info!(role, "synced");
                }
                component.ready();
            }
            Err(error) => {
                let is_failure = matches!(error, SyncError::Failed(_));
                self.has_failed = !matches!(error, SyncError::Waiting(_));
                let (SyncError::Waiting(reason) | SyncError::NotYet(reason) | SyncError::Failed(reason)) =
                    error;

                if self.backoff.should_log(&reason) {
                    if is_failure {
                        tracing::warn!(role, reason, "sync failed, retrying");
                    } else {
                        tracing::info!(role, reason, "cannot sync yet");
                    }
                }

                component.not_ready(reason);
                if self.has_failed {
                    delay = self.backoff.next_jittered_delay();
                }
            }
        }

        self.next = Instant::now() + delay;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::Health;

    #[derive(Debug, Clone, Copy)]
    enum Outcome {
        Synced,
        Refused,
    }

    /// Counts its syncs. An event is the result of the next one; the first event completes the list.
    struct FakeReconciler {
        events: mpsc::UnboundedReceiver<Outcome>,
        result: Option<Outcome>,
        syncs: mpsc::UnboundedSender<usize>,
        events_received: usize,
    }

    impl Reconciler for FakeReconciler {
        const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

        async fn next(&mut self) -> Option<Trigger> {
            self.result = Some(self.events.recv().await?);
            self.events_received += 1;
            Some(Trigger::Sync)
        }

        fn is_listed(&self) -> bool {
            self.result.is_some()
        }

        async fn sync(&mut self) -> Result<(), SyncError> {
            _ = self.syncs.send(self.events_received);
            match self.result.unwrap() {
                Outcome::Synced => Ok(()),
                Outcome::Refused => Err(SyncError::Failed("refused".to_string())),
            }
        }

        fn check(&mut self) -> Trigger {
            Trigger::Nothing
        }
    }

    #[tokio::test]
    async fn bursts_are_one_sync_and_failures_are_retried() {
        let (sender, events) = mpsc::unbounded_channel();
        let (syncs, mut synced) = mpsc::unbounded_channel();
        let health = Health::default();
        let component = health.component("fake");
        let mut fake = FakeReconciler {
            events,
            result: None,
            syncs,
            events_received: 0,
        };

        let running = tokio::spawn(async move {
            reconcile(&mut fake, &component, &CancellationToken::new()).await;
        });
        tokio::task::yield_now().await;
        assert!(synced.try_recv().is_err(), "nothing is listed yet");

        for _ in 0..1000 {
            sender.send(Outcome::Refused).unwrap();
        }
        assert_eq!(synced.recv().await, Some(1000));
        assert_eq!(synced.recv().await, Some(1000), "again, without an event");
        let (_, report) = health.report();
        assert!(report.contains("[-]fake failed: refused"), "{report}");

        sender.send(Outcome::Synced).unwrap();
        while synced.recv().await != Some(1001) {}
        health.until_ready(&["fake"]).await;

        drop(sender);
        running.await.unwrap();
    }

    #[derive(Debug, PartialEq, Eq)]
    enum Call {
        ApplyPending(Vec<u8>),
        Sync,
    }

    /// Applies its events without a sync, and fails at a zero.
    struct IncrementalReconciler {
        events: mpsc::UnboundedReceiver<u8>,
        pending: Vec<u8>,
        calls: mpsc::UnboundedSender<Call>,
    }

    impl Reconciler for IncrementalReconciler {
        const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

        async fn next(&mut self) -> Option<Trigger> {
            self.pending.push(self.events.recv().await?);
            Some(Trigger::Nothing)
        }

        async fn apply_pending(&mut self) -> Trigger {
            let pending = std::mem::take(&mut self.pending);
            tokio::task::yield_now().await;
            _ = self.calls.send(Call::ApplyPending(pending.clone()));
            if pending.contains(&0) {
                Trigger::Sync
            } else {
                Trigger::Nothing
            }
        }

        fn is_listed(&self) -> bool {
            true
        }

        async fn sync(&mut self) -> Result<(), SyncError> {
            _ = self.calls.send(Call::Sync);
            Ok(())
        }

        fn check(&mut self) -> Trigger {
            Trigger::Nothing
        }
    }

    #[tokio::test]
    async fn a_burst_is_applied_once_and_only_a_failure_needs_a_sync() {
        let (sender, events) = mpsc::unbounded_channel();
        let (calls, mut called) = mpsc::unbounded_channel();
        let component = Health::default().component("incremental");
        let mut role = IncrementalReconciler {
            events,
            pending: Vec::new(),
            calls,
        };

        tokio::spawn(async move { reconcile(&mut role, &component, &CancellationToken::new()).await });
        assert_eq!(called.recv().await.unwrap(), Call::Sync);

        for event in [1, 2, 3] {
            sender.send(event).unwrap();
        }
        assert_eq!(called.recv().await.unwrap(), Call::ApplyPending(vec![1, 2, 3]));

        sender.send(0).unwrap();
        assert_eq!(called.recv().await.unwrap(), Call::ApplyPending(vec![0]));
        assert_eq!(called.recv().await.unwrap(), Call::Sync);
    }
}
