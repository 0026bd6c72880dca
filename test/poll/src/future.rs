//! Polling in asynchronous tests. It follows tokio's clock, which a test may pause.

use tokio::time::{Duration, Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(20);

/// Polls `probe` until it returns a value.
pub async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        pause(what, deadline).await;
    }
}

/// Polls `condition` until it holds.
pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        pause(what, deadline).await;
    }
}

async fn pause(what: &str, deadline: Instant) {
    assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}");
    sleep(INTERVAL).await;
}
