//! Back-off for the replacement of pods that keep failing, such as those that a kubelet rejects at admission.
//!
//! Jobs derive their back-off from their failed pods instead, which they keep.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};

use crate::object::meta::Meta;

/// Delay before the second failed pod is replaced. It doubles with each further one.
const DELAY_FIRST_SECONDS: i64 = 1;
const DELAY_MAX_SECONDS: i64 = 15 * 60;
/// A series of failures is forgotten after this time without another one.
const SERIES_TTL: SignedDuration = SignedDuration::from_secs(2 * DELAY_MAX_SECONDS);

/// Failure series by the uid of the controller and a slot: the node for a DaemonSet, the pod's name for a
/// StatefulSet, otherwise empty.
#[derive(Debug, Default)]
pub(crate) struct PodFailures(BTreeMap<(String, String), Series>);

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
    pub(crate) fn failed(&mut self, controller: &Meta, slot: &str, now: Timestamp) {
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
        self.0.insert((controller.uid.clone(), slot.to_string()), series);
    }

    /// Call when a pod has become ready.
    pub(crate) fn forget(&mut self, controller: &Meta, slot: &str) {
        if !self.0.is_empty() {
            self.0.remove(&(controller.uid.clone(), slot.to_string()));
        }
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.0
            .retain(|_, series| now.duration_since(series.last) < SERIES_TTL);
    }

    /// When the next pod may be created. `None` unless pods have failed repeatedly.
    pub(crate) fn retry_at(&self, controller: &Meta, slot: &str) -> Option<Timestamp> {
        self.series(controller, slot)?.retry_at()
    }

    fn series(&self, controller: &Meta, slot: &str) -> Option<&Series> {
        self.0
            .get(&(controller.uid.clone(), slot.to_string()))
            .filter(|series| series.generation == controller.generation)
    }
}
