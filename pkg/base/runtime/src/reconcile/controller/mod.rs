//! The loop of every controller: observe changes, mark keys, and plan and apply for each marked key.
//!
//! One task owns the controller's state, so there are no locks. Plans are applied concurrently, for several
//! keys at a time.

mod deadlines;
mod queue;
mod retries;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{BoxStream, FuturesUnordered, SelectAll, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::deadlines::Deadlines;
use self::queue::{Attempt, Queue};
use crate::reconcile::events::Recorder;
use crate::watch::informer::Watched;
use crate::{Change, Informers, Scope, reason};

/// The maximum number of keys whose plans are applied concurrently.
const CONCURRENCY_MAX: usize = 16;
/// The maximum number of changes observed, or keys planned, before the loop yields to its other work.
const BATCH_MAX: usize = 256;
/// Consecutive failures of a key before a warning. The first ones are usually conflicts with other writers.
const FAILURES_BEFORE_WARNING: u32 = 4;

/// Queues a key for planning.
pub type Mark<'a, K> = &'a mut dyn FnMut(K);
pub type Events<E> = SelectAll<BoxStream<'static, E>>;

pub trait Controller: Send + 'static {
    type Key: Clone + Display + Ord + Hash + Send;
    type Event: Send;
    type Plan: Display + Send;

    const NAME: &'static str;
    /// Interval of [`tick`](Self::tick).
    const PERIOD: Duration;

    /// Subscribes to the kinds that the controller watches.
    fn watch(informers: &Informers) -> Events<Self::Event>;
    fn observe(&mut self, event: Self::Event, mark: Mark<'_, Self::Key>);
    /// Whether every watched kind has been listed: before that, a missing object may just be late.
    fn is_synced(&self) -> bool;
    /// The writes that a key needs; `None` if there are none.
    fn plan(&mut self, key: &Self::Key) -> Option<Self::Plan>;
    fn apply(
        plan: Self::Plan,
        writer: &mut Writer<Self::Event>,
    ) -> impl Future<Output = Result<(), kube::Error>> + Send;
    /// Marks the keys whose plans depend on the controller's state that the last plan changed.
    fn mark_dependents(&mut self, _mark: Mark<'_, Self::Key>) {}
    /// Called periodically. Keys that it marks keep their back-off if they are failing.
    fn tick(&mut self, _now: Instant, _mark: Mark<'_, Self::Key>) {}
    /// Returns the deadline of the next [`tick`](Self::tick), if that is needed before the regular interval.
    fn next_tick(&self) -> Option<Instant> {
        None
    }
    /// Called when the server could not store a planned write.
    fn server_failed(&mut self, _now: Instant) {}
}

/// What controllers use to apply a plan.
pub struct Writer<E> {
    pub client: kube::Client,
    pub recorder: Recorder,
    /// The stored objects. The controller observes them right after the plan, without waiting for the watch.
    pub stored: Vec<E>,
}

impl<E> Writer<E> {
    pub fn stored<K>(&mut self, event: fn(Change<K>) -> E, object: K) {
        self.stored.push(event(Change::Apply(Arc::new(object))));
    }
}

/// The changes of one kind, as events of a controller.
pub fn changes<K: Watched, E: 'static>(
    informers: &Informers,
    scope: Scope,
    event: impl Fn(Change<K>) -> E + Send + 'static,
) -> BoxStream<'static, E> {
    let mut changes = informers.subscribe(scope);
    let stream = futures::stream::poll_fn(move |context| changes.poll_recv(context));
    stream.map(event).boxed()
}

/// Runs until shutdown. Sends the controller's name to `synced` once all kinds have been listed.
pub async fn run<C: Controller>(
    mut controller: C,
    mut events: Events<C::Event>,
    api: (kube::Client, Recorder),
    synced: mpsc::Sender<&'static str>,
    shutdown: CancellationToken,
) {
    let (client, recorder) = api;
    let mut queue = Queue::default();
    let mut active = FuturesUnordered::new();
    let mut ticks = crate::ticks::every(C::PERIOD);
    let mut is_reported = false;
    let mut warned = BTreeSet::new();

    loop {
        if controller.is_synced() {
            if !is_reported {
                is_reported = synced.send(C::NAME).await.is_ok();
            }

            for _ in 0..BATCH_MAX {
                if active.len() >= CONCURRENCY_MAX {
                    break;
                }
                let Some(key) = queue.take() else { break };

                let plan = controller.plan(&key);
                controller.mark_dependents(&mut |key| queue.add(key));
                let Some(plan) = plan else {
                    finish::<C>(key, &Ok(()), &mut queue, &mut warned);
                    continue;
                };

                tracing::debug!(controller = C::NAME, object = %key, plan = %plan, "applying");
                let writer = Writer {
                    client: client.clone(),
                    recorder: recorder.clone(),
                    stored: Vec::new(),
                };
                active.push(apply::<C>(key, plan, writer));
            }

            metrics::gauge!("svcnet_controller_queue_depth", "controller" => C::NAME)
                .set(depth(queue.depth()));
        }

        let has_work = controller.is_synced() && queue.depth() > 0 && active.len() < CONCURRENCY_MAX;
        let early_tick: OptionFuture<_> = controller.next_tick().map(tokio::time::sleep_until).into();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::task::yield_now(), if has_work => {}
            Some(event) = events.next() => {
                controller.observe(event, &mut |key| queue.add(key));
                for _ in 0..BATCH_MAX {
                    let Some(Some(event)) = events.next().now_or_never() else { break };
                    controller.observe(event, &mut |key| queue.add(key));
                }
            }
            Some(outcome) = active.next() => {
                observe_result(&mut controller, outcome, &mut queue, &mut warned);
            }
            () = queue.queue_retries() => {}
            Some(()) = early_tick => controller.tick(Instant::now(), &mut |key| queue.add(key)),
            now = ticks.tick() => controller.tick(now, &mut |key| queue.add_unless_failing(key)),
        }
    }
}

fn observe_result<C: Controller>(
    controller: &mut C,
    outcome: ApplyOutcome<C>,
    queue: &mut Queue<C::Key>,
    warned: &mut BTreeSet<C::Key>,
) {
    let ApplyOutcome { key, stored, result } = outcome;
    for event in stored {
        controller.observe(event, &mut |marked| {
            // Events that a failed plan causes for its own key must not bypass the key's back-off.
            if result.is_ok() || marked != key {
                queue.add(marked);
            }
        });
    }

    let label = if result.is_ok() { "applied" } else { "failed" };
    metrics::counter!("svcnet_controller_reconciles_total", "controller" => C::NAME, "result" => label)
        .increment(1);

    if let Err(error) = &result
        && !matches!(error, kube::Error::Api(status) if status.code < 500)
    {
        controller.server_failed(Instant::now());
    }

    finish::<C>(key, &result, queue, warned);
}

/// Schedules the retry of a failed key. Logs a persistent failure once, and the recovery.
fn finish<C: Controller>(
    key: C::Key,
    result: &Result<(), kube::Error>,
    queue: &mut Queue<C::Key>,
    warned: &mut BTreeSet<C::Key>,
) {
    let Err(error) = result else {
        if warned.remove(&key) {
            tracing::info!(controller = C::NAME, object = %key, "the object reconciles successfully again");
        }
        queue.done(key, Attempt::Succeeded);
        return;
    };

    let attempt = match error {
        kube::Error::Api(status) if matches!(status.code, 400 | 403 | 404 | 409 | 413 | 422) => {
            Attempt::Refused
        }
        _ => Attempt::Failed,
    };
    let failures = queue.done(key.clone(), attempt);

    // The watches log an unreachable server, once for all objects.
    let has_response = matches!(error, kube::Error::Api(_) | kube::Error::SerdeError(_));
    if has_response && failures >= FAILURES_BEFORE_WARNING && !warned.contains(&key) {
        warned.insert(key.clone());
        let reason = reason(error);
        tracing::warn!(
            controller = C::NAME,
            object = %key,
            reason,
            "cannot reconcile the object, retrying with back-off"
        );
    } else {
        tracing::debug!(controller = C::NAME, object = %key, reason = %error, "cannot apply, retrying");
    }
}

/// The outcome of applying a plan.
struct ApplyOutcome<C: Controller> {
    key: C::Key,
    /// The objects that were written, even if the plan failed afterwards.
    stored: Vec<C::Event>,
    result: Result<(), kube::Error>,
}

fn apply<C: Controller>(
    key: C::Key,
    plan: C::Plan,
    mut writer: Writer<C::Event>,
) -> BoxFuture<'static, ApplyOutcome<C>> {
    Box::pin(async move {
        let result = C::apply(plan, &mut writer).await;
        ApplyOutcome {
            key,
            stored: writer.stored,
            result,
        }
    })
}

#[expect(clippy::cast_precision_loss, reason = "a queue is far shorter than 2^52")]
fn depth(length: usize) -> f64 {
    length as f64
}

#[cfg(test)]
mod tests;
