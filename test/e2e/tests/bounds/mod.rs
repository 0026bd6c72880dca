//! Memory stays bounded: under expensive requests, and after many objects have come and gone. Sizes are small
//! here; `test/soak` runs the same tests with large ones.

mod client;
mod overload;
mod soak;

use std::time::{Duration, Instant};

use anyhow::Result;

/// How long a condition may take to become true. Generous, so that a busy machine does not fail a test.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A number from the environment, or `default` if it is not set.
fn env_number(variable: &str, default: usize) -> usize {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
        Err(_) => default,
    }
}

/// Runs a future on this thread alone, and so in its network namespace.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(future)
}

/// Polls `probe` until it succeeds. After [`TIMEOUT`], returns its last error.
async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(found) => return Ok(found),
            Err(error) if started.elapsed() > TIMEOUT => {
                return Err(error.context(format!("timed out, waiting until {what}")));
            }
            Err(_) => {}
        }
        let pause = (started.elapsed() / 8).clamp(Duration::from_millis(20), Duration::from_secs(2));
        tokio::time::sleep(pause).await;
    }
}
