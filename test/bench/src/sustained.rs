//! A cluster in churn: changes arrive at a steady rate, and each is timed until it is programmed. Changes
//! that arrive during a commit join the next one, as in the proxy's worker.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_proxy::{Engine, Update};
use svcnet_runtime::Change;

use crate::change::stride;
use crate::synthetic;

/// Queue length of the proxy's worker.
const QUEUE_LENGTH: usize = 4096;
/// How often the worker deletes entries kept for packets in flight.
const GC_INTERVAL: Duration = Duration::from_secs(1);

/// A change, and the time when it was due.
struct Event {
    due: Instant,
    slice: Arc<EndpointSlice>,
}

/// Latency of each change in seconds, and the number of commits.
#[derive(Default)]
pub(crate) struct ChurnResults {
    pub(crate) latencies: Vec<f64>,
    pub(crate) commits: u32,
}

/// Sends changes at `rate` per second to a proxy with this many Services.
pub(crate) fn churn(engine: &mut Engine, services: u32, rate: u32, seconds: u32) -> Result<ChurnResults> {
    // Built in advance, since this is not the proxy's work. Alternate visits to a Service add and remove an
    // endpoint.
    let events: Vec<Arc<EndpointSlice>> = (0..rate * seconds)
        .map(|n| synthetic::slice(stride(n, services), synthetic::ENDPOINTS + 1 - (n / services) % 2))
        .collect::<Result<_>>()?;

    let (sender, receiver) = sync_channel::<Event>(QUEUE_LENGTH);
    let source = std::thread::spawn(move || {
        let start_time = Instant::now();
        let interval = Duration::from_secs(1) / rate;
        for (n, slice) in (0u32..).zip(events) {
            let due = start_time + interval * n;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if sender.send(Event { due, slice }).is_err() {
                return;
            }
        }
    });

    let measured = consume(engine, &receiver);
    drop(receiver);
    anyhow::ensure!(source.join().is_ok(), "the source of changes ended early");
    measured
}

fn consume(engine: &mut Engine, receiver: &Receiver<Event>) -> Result<ChurnResults> {
    let mut results = ChurnResults::default();
    let mut last_gc = Instant::now();
    loop {
        let timeout = GC_INTERVAL.saturating_sub(last_gc.elapsed());
        let first = match receiver.recv_timeout(timeout) {
            Ok(first) => first,
            Err(RecvTimeoutError::Disconnected) => return Ok(results),
            Err(RecvTimeoutError::Timeout) => {
                last_gc = Instant::now();
                engine.collect_garbage()?;
                continue;
            }
        };

        let mut due = vec![first.due];
        engine.apply_change(Update::Slices(Change::Apply(first.slice)));
        while let Ok(event) = receiver.try_recv() {
            due.push(event.due);
            engine.apply_change(Update::Slices(Change::Apply(event.slice)));
        }

        engine.sync()?;
        results.commits += 1;
        results
            .latencies
            .extend(due.iter().map(|due_time| due_time.elapsed().as_secs_f64()));
    }
}
