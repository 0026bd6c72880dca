//! Computes the desired size of each ReplicaSet of a Deployment, by the rules of kube-controller-manager
//! (pkg/controller/deployment).
//!
//! Each number may be close to 2^31, so sums and differences have 64 bits.

use crate::object::count::{RolloutLimits, Rounding, saturate};
use crate::object::deployment::Spec;

/// The size of a ReplicaSet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) replicas: i32,
    pub(super) available: i32,
    /// The annotation `deployment.kubernetes.io/max-replicas`: the Deployment's maximum pod count when the
    /// ReplicaSet was last scaled.
    pub(super) total_max: Option<i32>,
}

impl Size {
    /// Available pods. The status may lag behind the size, so pods that are about to be deleted do not count.
    fn available(&self) -> i64 {
        self.available.min(self.replicas).into()
    }
}

/// The resolved `maxSurge` and `maxUnavailable`. One of them is at least 1, or a rollout could not progress.
pub(super) fn limits(spec: &Spec) -> RolloutLimits {
    if spec.recreates() {
        return RolloutLimits {
            max_surge: 0,
            max_unavailable: 0,
        };
    }

    let update = &spec.strategy.rolling_update;
    let surge = update.max_surge.of(spec.replicas, Rounding::Up);
    let unavailable = update.max_unavailable.of(spec.replicas, Rounding::Down);
    let unavailable = if surge == 0 {
        unavailable.max(1)
    } else {
        unavailable
    };
    RolloutLimits {
        max_surge: surge,
        max_unavailable: unavailable.min(spec.replicas),
    }
}

/// The maximum number of pods during a rollout.
pub(super) fn total_max(spec: &Spec) -> i32 {
    spec.replicas.saturating_add(limits(spec).max_surge)
}

fn total(sizes: &[Size]) -> i64 {
    replicas(sizes).iter().sum()
}

fn replicas(sizes: &[Size]) -> Vec<i64> {
    sizes.iter().map(|size| size.replicas.into()).collect()
}

/// The size of the newest ReplicaSet: as large as `maxSurge` permits, given the old ones.
pub(super) fn scale_up(spec: &Spec, new: Size, old: &[Size]) -> i32 {
    if spec.recreates() || new.replicas >= spec.replicas {
        return spec.replicas;
    }

    let permitted = i64::from(spec.replicas) + i64::from(limits(spec).max_surge) - total(old);
    saturate(permitted).clamp(new.replicas, spec.replicas)
}

/// The sizes of the old ReplicaSets, oldest first, so that enough pods stay available. Unavailable pods are
/// removed first.
pub(super) fn scale_down(spec: &Spec, new: Size, old: &[Size]) -> Vec<i32> {
    let available_min = i64::from(spec.replicas) - i64::from(limits(spec).max_unavailable);
    let mut sizes = replicas(old);
    let mut surplus = total(old) + new.available() - available_min;

    if surplus > 0 {
        for (size, current) in sizes.iter_mut().zip(old) {
            let unavailable = (*size - current.available()).min(*size).clamp(0, surplus);
            *size -= unavailable;
            surplus -= unavailable;
        }

        let available = old.iter().map(Size::available).sum::<i64>() + new.available();
        let mut surplus = available - available_min;
        for size in &mut sizes {
            let removed = (*size).min(surplus).max(0);
            *size -= removed;
            surplus -= removed;
        }
    }

    sizes.into_iter().map(saturate).collect()
}

/// Proportional scaling: the sizes of all ReplicaSets after the user scaled the Deployment during a rollout.
/// `sizes` lists the ReplicaSets with pods, newest last. `pods` is the Deployment's previous number of pods.
pub(super) fn scale_proportionally(spec: &Spec, sizes: &[Size], pods: i32) -> Vec<i32> {
    let total_max = if spec.replicas > 0 {
        i64::from(total_max(spec))
    } else {
        0
    };
    let change = total_max - total(sizes);

    // Largest first. On a tie, the newest is scaled up first and the oldest is scaled down first.
    let mut scaled = replicas(sizes);
    let mut order: Vec<usize> = (0..sizes.len()).collect();
    order.sort_by_key(|index| {
        let age = if change > 0 { sizes.len() - index } else { *index };
        (-scaled[*index], age)
    });

    let mut remaining = change;
    for index in &order {
        let share = share(&sizes[*index], total_max, pods);
        let share = if change > 0 {
            share.clamp(0, remaining)
        } else {
            share.clamp(remaining, 0)
        };
        scaled[*index] += share;
        remaining -= share;
    }

    if let Some(first) = order.first() {
        scaled[*first] = (scaled[*first] + remaining).max(0);
    }
    scaled.into_iter().map(saturate).collect()
}

/// A ReplicaSet's share of a change in the Deployment's size.
fn share(size: &Size, total_max: i64, pods: i32) -> i64 {
    let before = i64::from(size.total_max.filter(|max| *max > 0).unwrap_or(pods)).max(1);
    let replicas = i64::from(size.replicas);
    (replicas * total_max + before / 2) / before - replicas
}
