use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use kube::client::Body;
use kube::core::Status;

use super::*;

#[derive(Default)]
struct Counts {
    plans: AtomicUsize,
    iterations: AtomicUsize,
}

/// The plans of key 0 are refused, and report that in an event. Those of other keys never finish.
struct FailingController {
    counts: Arc<Counts>,
}

impl Controller for FailingController {
    type Key = usize;
    type Event = usize;
    type Plan = usize;

    const NAME: &'static str = "failing";
    const PERIOD: Duration = Duration::from_secs(1);

    fn watch(_: &Informers) -> Events<usize> {
        Events::new()
    }

    fn observe(&mut self, key: usize, mark: Mark<'_, usize>) {
        mark(key);
    }

    fn is_synced(&self) -> bool {
        true
    }

    fn plan(&mut self, key: &usize) -> Option<usize> {
        let plans = self.counts.plans.fetch_add(1, Ordering::Relaxed);
        assert!(plans < 1000, "the key is retried without back-off");
        Some(*key)
    }

    async fn apply(key: usize, writer: &mut Writer<usize>) -> Result<(), kube::Error> {
        if key != 0 {
            std::future::pending::<()>().await;
        }
        writer.stored.push(key);
        Err(kube::Error::Api(
            Status::failure("exceeded quota", "Forbidden")
                .with_code(403)
                .boxed(),
        ))
    }

    fn tick(&mut self, _: Instant, mark: Mark<'_, usize>) {
        mark(0);
    }

    fn next_tick(&self) -> Option<Instant> {
        let iterations = self.counts.iterations.fetch_add(1, Ordering::Relaxed);
        assert!(iterations < 10_000, "the loop is busy");
        None
    }
}

/// Returns the number of plans in ten minutes of simulated time.
async fn plans_in_ten_minutes(keys: std::ops::Range<usize>) -> usize {
    let counts = Arc::new(Counts::default());
    let controller = FailingController {
        counts: counts.clone(),
    };
    let events = Events::from_iter([futures::stream::iter(keys).boxed()]);
    let server = tower::service_fn(async |_: http::Request<Body>| {
        Ok::<_, Infallible>(http::Response::new(Body::empty()))
    });
    let client = kube::Client::new(server, "default");
    let (recorder, _) = Recorder::new("test");
    let (synced, _is_synced) = mpsc::channel(1);

    let running = run(
        controller,
        events,
        (client, recorder),
        synced,
        CancellationToken::new(),
    );
    tokio::time::timeout(Duration::from_secs(600), running)
        .await
        .unwrap_err();
    counts.plans.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn neither_ticks_nor_its_own_events_bypass_the_backoff_of_a_failing_key() {
    // Twelve attempts until the delay reaches a minute, then one a minute. The first tick may add one.
    let plans = plans_in_ten_minutes(0..1).await;
    assert!((20..=21).contains(&plans), "{plans}");
}

#[tokio::test(start_paused = true)]
async fn the_loop_sleeps_while_a_retry_waits_for_a_worker() {
    let plans = plans_in_ten_minutes(0..CONCURRENCY_MAX + 1).await;
    assert!(
        (CONCURRENCY_MAX + 1..=CONCURRENCY_MAX + 2).contains(&plans),
        "{plans}"
    );
}
