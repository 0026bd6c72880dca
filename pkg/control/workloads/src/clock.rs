//! Detects steps of the wall clock, and bounds the dates of other hosts.
//!
//! Plans compare the wall clock with the timestamps of objects, so the timers in memory are timestamps too.
//! They must measure elapsed time, as they do in kube-controller-manager: a step forward would detach a
//! mounted volume, and a step back would prolong every back-off. So they move with each step.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

/// Smaller differences arise because the two clocks are not read at the same moment.
const STEP_MIN: SignedDuration = SignedDuration::from_secs(1);

/// The wall clock and the monotonic clock at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) wall: Timestamp,
    monotonic: Instant,
}

/// How far the wall clock was set forward, or back if negative. A suspend counts as a step forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step(pub(crate) SignedDuration);

/// The date of a past event, by the clock of another host.
///
/// If that clock is ahead, a delay that starts at the date would last longer by the difference. The event
/// happened no later than it was first observed, so the delay starts then. A clock that is behind cannot be
/// distinguished from a late report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemoteDate {
    reported: Timestamp,
    local: Timestamp,
}

impl RemoteDate {
    pub(crate) fn new(reported: Timestamp) -> Self {
        Self {
            reported,
            local: reported,
        }
    }

    /// The date to compare with this host's clock.
    pub(crate) fn local(self) -> Timestamp {
        self.local
    }

    /// Records an observation. `previous` is the same field in the object's previous state.
    pub(crate) fn observe(&mut self, previous: Option<Self>, now: Timestamp) {
        self.local = match previous {
            Some(previous) if previous.reported == self.reported => previous.local,
            _ => self.reported.min(now),
        };
    }

    pub(crate) fn follow(&mut self, step: Step) {
        step.shift([&mut self.local]);
        self.local = self.local.min(self.reported);
    }
}

impl Reading {
    pub(crate) fn now() -> Self {
        Self {
            wall: Timestamp::now(),
            monotonic: Instant::now(),
        }
    }

    pub(crate) fn step_since(self, earlier: Self) -> Option<Step> {
        let elapsed = SignedDuration::try_from(self.monotonic - earlier.monotonic).ok()?;
        let step = self.wall.duration_since(earlier.wall) - elapsed;
        (step.abs() >= STEP_MIN).then_some(Step(step))
    }

    /// When the wall clock reaches `time`, unless it is stepped.
    pub(crate) fn instant_of(self, time: Timestamp) -> Instant {
        self.monotonic + Duration::try_from(time.duration_since(self.wall)).unwrap_or_default()
    }
}

impl Step {
    /// Converts times of the clock before the step.
    pub(crate) fn shift<'a>(self, times: impl IntoIterator<Item = &'a mut Timestamp>) {
        for time in times {
            *time = time.saturating_add(self.0).unwrap_or(*time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_the_difference_between_the_clocks() {
        let earlier = Reading::now();

        for (wall_seconds, step_seconds) in [(30, None), (100, Some(70)), (-100, Some(-130))] {
            let later = Reading {
                wall: earlier.wall + SignedDuration::from_secs(wall_seconds),
                monotonic: earlier.monotonic + Duration::from_secs(30),
            };
            let expected = step_seconds.map(SignedDuration::from_secs).map(Step);
            assert_eq!(later.step_since(earlier), expected);
        }
    }
}
