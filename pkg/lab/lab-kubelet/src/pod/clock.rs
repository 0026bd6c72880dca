//! A wall clock that never runs backwards.
//!
//! A pod's deadlines are timestamps. If NTP steps a host's clock back, as after a boot with the RTC in local
//! time, probes and restarts would stall for the length of the step.

use std::time::Instant;

use jiff::Timestamp;

#[derive(Debug, Default)]
pub(super) struct SteadyClock {
    last: Option<Reading>,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    time: Timestamp,
    taken_at: Instant,
}

impl SteadyClock {
    /// Follows `wall` when it steps forward, and the monotonic clock otherwise.
    pub(super) fn read(&mut self, wall: Timestamp, monotonic: Instant) -> Timestamp {
        let steady = self.last.and_then(|last| {
            last.time
                .checked_add(monotonic.duration_since(last.taken_at))
                .ok()
        });
        let now = steady.map_or(wall, |steady| steady.max(wall));
        self.last = Some(Reading {
            time: now,
            taken_at: monotonic,
        });
        now
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn timestamp(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn only_forward_steps_are_followed() {
        let mut clock = SteadyClock::default();
        let start = Instant::now();

        for (wall, elapsed, expected) in [
            (10_000, 0, 10_000),
            (2_801, 1, 10_001),
            (2_803, 3, 10_003),
            (50_000, 4, 50_000),
        ] {
            let now = clock.read(timestamp(wall), start + Duration::from_secs(elapsed));
            assert_eq!(now, timestamp(expected), "after {elapsed}s");
        }
    }
}
