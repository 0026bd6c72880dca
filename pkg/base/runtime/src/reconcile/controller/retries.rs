//! Retry timers, on kube-runtime's scheduler.

use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use kube::runtime::scheduler::{ScheduleRequest, Scheduler, scheduler};
use tokio::time::Instant;

/// Identifies a failing key. The scheduler handles these instead of the keys, so that it is compiled once for
/// all controllers.
pub(super) type RetryId = u64;

pub(super) struct Retries {
    requests: UnboundedSender<ScheduleRequest<RetryId>>,
    scheduler: Scheduler<RetryId, UnboundedReceiver<ScheduleRequest<RetryId>>>,
    last_id: RetryId,
}

impl Retries {
    pub(super) fn new() -> Self {
        // The channel is drained whenever the controller's loop polls for retries.
        let (requests, receiver) = mpsc::unbounded();
        Self {
            requests,
            scheduler: scheduler(receiver),
            last_id: 0,
        }
    }

    pub(super) fn new_id(&mut self) -> RetryId {
        self.last_id += 1;
        self.last_id
    }

    /// Requests a retry. An ID has at most one deadline: the earliest that was requested.
    pub(super) fn schedule(&self, id: RetryId, run_at: Instant) {
        // Cannot fail, because `self` owns the receiver.
        _ = self
            .requests
            .unbounded_send(ScheduleRequest { message: id, run_at });
    }

    pub(super) fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<Option<RetryId>> {
        self.scheduler.poll_next_unpin(context)
    }
}
