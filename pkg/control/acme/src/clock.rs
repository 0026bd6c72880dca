//! Wall-clock times and durations, in seconds. Times count from the epoch.

use std::time::Duration;

use jiff::Timestamp;

pub(crate) const MINUTE: i64 = 60;
pub(crate) const HOUR: i64 = 60 * MINUTE;
pub(crate) const DAY: i64 = 24 * HOUR;

pub(crate) fn now() -> i64 {
    Timestamp::now().as_second()
}

/// Converts a time for display.
pub(crate) fn time(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
}

/// How long to sleep for a deadline. Timers do not follow the wall clock, which may be set or pause during
/// suspend, so the result is at most an hour.
pub(crate) fn sleep_duration(deadline: i64) -> Duration {
    let seconds = deadline.saturating_sub(now()).clamp(0, HOUR);
    Duration::from_secs(seconds.unsigned_abs())
}
