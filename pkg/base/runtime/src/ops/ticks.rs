//! Periodic timers that expire together, so that an idle process wakes up once for all of them.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

const GRID: Duration = Duration::from_secs(1);

/// Ticks immediately, and then on a grid of seconds that the whole process shares. The first interval may be
/// up to a second shorter than `period`. Missed ticks are skipped.
pub fn every(period: Duration) -> Interval {
    on_grid(Duration::ZERO, period)
}

/// Like [`every`], without the immediate tick.
pub fn after_each(period: Duration) -> Interval {
    on_grid(period, period)
}

fn on_grid(delay: Duration, period: Duration) -> Interval {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    let origin = *ORIGIN.get_or_init(Instant::now);
    let now = Instant::now();

    let mut ticks = interval_at(now - offset(now - origin, period) + delay, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// The time since the last point of the grid.
fn offset(elapsed: Duration, period: Duration) -> Duration {
    let nanoseconds = elapsed.as_nanos().checked_rem(period.min(GRID).as_nanos());
    Duration::from_nanos(nanoseconds.unwrap_or(0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_start_from_the_last_point_of_the_grid() {
        let elapsed = Duration::from_millis(7800);

        assert_eq!(
            offset(elapsed, Duration::from_millis(500)),
            Duration::from_millis(300)
        );
        assert_eq!(
            offset(elapsed, Duration::from_secs(1)),
            Duration::from_millis(800)
        );
        assert_eq!(
            offset(elapsed, Duration::from_secs(60)),
            Duration::from_millis(800)
        );
    }
}
