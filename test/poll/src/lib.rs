//! Lets tests wait for a condition. Each function panics after a timeout, and names `what` it waited for.
//!
//! Lab tests use `svcnet_e2e::until` instead, which backs off because its probes start programs.

pub mod future;

use std::time::{Duration, Instant};

/// Generous, but less than the minute after which roles resynchronize: that would hide a missed event.
const TIMEOUT: Duration = Duration::from_secs(45);
const INTERVAL: Duration = Duration::from_millis(10);

/// Polls `probe` until it returns a value.
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    until_with(probe, || what.to_string())
}

/// Like [`until`], but calls `what` after the timeout, so that it can describe the last state.
#[track_caller]
pub fn until_with<T>(mut probe: impl FnMut() -> Option<T>, what: impl Fn() -> String) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {}", what());
        std::thread::sleep(INTERVAL);
    }
}

/// Polls `condition` until it holds.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || condition().then_some(()));
}

/// Like [`wait_until`], but calls `what` after the timeout, so that it can describe the last state.
#[track_caller]
pub fn wait_until_with(mut condition: impl FnMut() -> bool, what: impl Fn() -> String) {
    until_with(|| condition().then_some(()), what);
}
