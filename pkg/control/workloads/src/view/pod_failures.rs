//! Back-off for the replacement of pods that keep failing, such as those that a kubelet rejects at admission.
//!
//! Jobs derive their back-off from their failed pods instead, which they keep.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use crate::clock::Step;
use crate::object::meta::Meta;

/// Delay before the second failed pod is replaced. It doubles with each further one.
const DELAY_FIRST_SECONDS: i64 = 1;
const DELAY_MAX_SECONDS: i64 = 15 * 60;
/// A series of failures is forgotten after this time without another one.
pub(super) const SERIES_TTL: SignedDuration = SignedDuration::from_secs(2 * DELAY_MAX_SECONDS);

#[derive(Debug, Default)]
pub(crate) struct PodFailures(BTreeMap<SeriesKey, Series>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesKey {
    controller_uid: String,
    /// The node for a DaemonSet, or the pod's name for a StatefulSet. Other controllers have one series.
    slot: Option<String>,
}

impl SeriesKey {
    fn new(controller: &Meta, slot: Option<&str>) -> Self {
        Self {
            controller_uid: controller.uid.clone(),
            slot: slot.map(str::to_string),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Series {
    /// The controller's generation. A new spec may remove the cause, so it resets the series.
    generation: i64,
    count: u32,
    last: Timestamp,
}

impl Series {
    fn retry_at(&self) -> Option<Timestamp> {
        let doublings = self.count.checked_sub(2)?;
        let delay = (DELAY_FIRST_SECONDS << doublings.min(20)).min(DELAY_MAX_SECONDS);
        self.last.saturating_add(SignedDuration::from_secs(delay)).ok()
    }
}

impl PodFailures {
    pub(crate) fn record_failure(&mut self, controller: &Meta, slot: Option<&str>, now: Timestamp) {
        let series = self.series(controller, slot);
        // Pods that fail during the delay were created before it, so they belong to the same attempt.
        if series.and_then(Series::retry_at).is_some_and(|at| at > now) {
            return;
        }

        let series = Series {
            generation: controller.generation,
            count: series.map_or(1, |series| series.count.saturating_add(1)),
            last: now,
        };
        self.0.insert(SeriesKey::new(controller, slot), series);
    }

    /// Resets the back-off, after a pod has become ready.
    pub(crate) fn forget(&mut self, controller: &Meta, slot: Option<&str>) {
        if !self.0.is_empty() {
            self.0.remove(&SeriesKey::new(controller, slot));
        }
    }

    pub(crate) fn shift_timers(&mut self, step: Step) {
        step.shift(self.0.values_mut().map(|series| &mut series.last));
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.0
            .retain(|_, series| now.duration_since(series.last) < SERIES_TTL);
    }

    /// When the next pod may be created. `None` unless pods have failed repeatedly.
    pub(crate) fn retry_at(&self, controller: &Meta, slot: Option<&str>) -> Option<Timestamp> {
        self.series(controller, slot)?.retry_at()
    }

    fn series(&self, controller: &Meta, slot: Option<&str>) -> Option<&Series> {
        self.0
            .get(&SeriesKey::new(controller, slot))
            .filter(|series| series.generation == controller.generation)
    }
}
