//! How many pods each ReplicaSet should have. Numbers only, by the rules of kube-controller-manager (pkg/controller/deployment).

use crate::object::count::Rounding;
use crate::object::deployment::Spec;

/// The size of a ReplicaSet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) replicas: i32,
    pub(super) available: i32,
    /// How many pods the whole Deployment might have had when the ReplicaSet got its size.
    pub(super) total_max: Option<i32>,
}

impl Size {
    /// The status may be older than the size: pods that are to be deleted do not count.
    fn available(&self) -> i32 {
        self.available.min(self.replicas)
    }
}

/// Pods above `replicas`, and pods that may be missing, during a rollout. One of them is at least 1, or nothing would change.
pub(super) fn limits(spec: &Spec) -> (i32, i32) {
    if spec.recreates() {
        return (0, 0);
    }
    let update = &spec.strategy.rolling_update;
    let surge = update.max_surge.of(spec.replicas, Rounding::Up);
    let unavailable = update.max_unavailable.of(spec.replicas, Rounding::Down);
    let unavailable = if surge == 0 {
        unavailable.max(1)
    } else {
        unavailable
    };
    (surge, unavailable.min(spec.replicas))
}

fn total(sizes: &[Size]) -> i32 {
    sizes.iter().map(|size| size.replicas).sum()
}

/// The size of the newest ReplicaSet: as large as the surge permits beside the old ones.
pub(super) fn grown(spec: &Spec, new: Size, old: &[Size]) -> i32 {
    if spec.recreates() || new.replicas >= spec.replicas {
        return spec.replicas;
    }
    let room = spec.replicas + limits(spec).0 - total(old) - new.replicas;
    new.replicas + room.clamp(0, spec.replicas - new.replicas)
}

/// The sizes of the old ReplicaSets, oldest first, so that enough pods stay available. Pods that do not work go first.
pub(super) fn shrunk(spec: &Spec, new: Size, old: &[Size]) -> Vec<i32> {
    let available_min = spec.replicas - limits(spec).1;
    let mut sizes: Vec<i32> = old.iter().map(|size| size.replicas).collect();
    let missing = new.replicas - new.available();
    let mut surplus = total(old) + new.replicas - available_min - missing;
    if surplus <= 0 {
        return sizes;
    }
    for (size, known) in sizes.iter_mut().zip(old) {
        let broken = (*size - known.available()).clamp(0, surplus);
        *size -= broken;
        surplus -= broken;
    }
    let available: i32 = old.iter().map(Size::available).sum::<i32>() + new.available();
    let mut surplus = available - available_min;
    for size in &mut sizes {
        let removed = (*size).min(surplus).max(0);
        *size -= removed;
        surplus -= removed;
    }
    sizes
}

/// The sizes of all ReplicaSets after the user scaled the Deployment in the middle of a rollout: each keeps its share. `sizes` are
/// those of ReplicaSets with pods, newest last; `pods` is how many the Deployment had.
pub(super) fn proportional(spec: &Spec, sizes: &[Size], pods: i32) -> Vec<i32> {
    let total_max = if spec.replicas > 0 {
        spec.replicas + limits(spec).0
    } else {
        0
    };
    let change = total_max - total(sizes);
    // The largest first. Of two equal ones, the newest grows and the oldest shrinks.
    let mut order: Vec<usize> = (0..sizes.len()).collect();
    order.sort_by_key(|index| {
        let age = if change > 0 { sizes.len() - index } else { *index };
        (-sizes[*index].replicas, age)
    });
    let mut scaled: Vec<i32> = sizes.iter().map(|size| size.replicas).collect();
    let mut left = change;
    for index in &order {
        let share = share(spec, &sizes[*index], total_max, pods);
        let share = if change > 0 {
            share.clamp(0, left)
        } else {
            share.clamp(left, 0)
        };
        scaled[*index] += share;
        left -= share;
    }
    if let Some(first) = order.first() {
        scaled[*first] = (scaled[*first] + left).max(0);
    }
    scaled
}

/// By how much a ReplicaSet changes with the Deployment.
fn share(spec: &Spec, size: &Size, total_max: i32, pods: i32) -> i32 {
    if spec.replicas == 0 {
        return -size.replicas;
    }
    let before = i64::from(size.total_max.filter(|max| *max > 0).unwrap_or(pods)).max(1);
    let scaled = i64::from(size.replicas) * i64::from(total_max);
    let rounded = (2 * scaled + before) / (2 * before);
    i32::try_from(rounded).unwrap_or(i32::MAX) - size.replicas
}
