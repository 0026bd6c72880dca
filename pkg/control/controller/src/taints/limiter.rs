//! Rate-limits the NoExecute taints of failed nodes. If most nodes fail at once, the cause is more likely the
//! server or its network, and evicting their pods would turn that into an outage.
//!
//! The thresholds and rates are the defaults of kube-controller-manager, and apply to each zone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use svcnet_model::types::ObjectKey;
use tokio::time::Instant;

use crate::pods::Reporter;

/// `--unhealthy-zone-threshold`, which applies from `FAILED_MIN` failed nodes on.
const FAILED_PERCENT: usize = 55;
const FAILED_MIN: usize = 3;
/// `--large-cluster-size-threshold`
const SMALL_ZONE_NODES_MAX: usize = 50;
/// `--node-eviction-rate` and `--secondary-node-eviction-rate`, as the time between two nodes.
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_DISRUPTED: Duration = Duration::from_secs(100);
/// Leases expire and recover seconds apart. This delay (`--node-monitor-period`) prevents the first node of a
/// mass failure, or the last one to recover, from being mistaken for a single failure.
const TAINT_DELAY: Duration = Duration::from_secs(5);

/// The region and zone labels of a node. A missing label is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ZoneKey {
    pub(super) region: String,
    pub(super) zone: String,
}

/// The node state that eviction rate limiting depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeHealth {
    pub(super) zone: ZoneKey,
    pub(super) reporter: Reporter,
    pub(super) is_ready: bool,
    /// Whether its condition `Ready` is `False` or `Unknown`, rather than missing.
    pub(super) has_failed: bool,
    /// Whether it has the NoExecute taint of a failed node.
    pub(super) is_tainted: bool,
    /// False with the label `node.kubernetes.io/exclude-disruption`.
    pub(super) is_counted: bool,
}

#[derive(Debug, Default)]
pub(super) struct EvictionLimiter {
    /// The failed nodes that should have a NoExecute taint.
    evicting: BTreeSet<ObjectKey>,
    /// The failed nodes that are queued for tainting, and since when.
    queued: BTreeMap<ObjectKey, Instant>,
    /// When the last node of each zone was tainted.
    last_tainted: BTreeMap<ZoneKey, Instant>,
    is_eviction_stopped: bool,
    is_total_outage: bool,
    has_run: bool,
}

#[derive(Debug, Default)]
struct Zone<'a> {
    counted: usize,
    not_ready: usize,
    failed: Vec<(&'a ObjectKey, &'a NodeHealth)>,
}

impl EvictionLimiter {
    /// Whether a failed node should have a NoExecute taint. Until the first update, a previous leader's
    /// decision is kept.
    pub(super) fn allows(&self, node: &ObjectKey, health: &NodeHealth) -> bool {
        self.evicting.contains(node) || (health.is_tainted && !self.has_run)
    }

    /// Whether evictions are stopped in some zone.
    pub(super) fn is_eviction_stopped(&self) -> bool {
        self.is_eviction_stopped
    }

    /// Whether no node is ready. An evicted pod could not run anywhere then.
    pub(super) fn is_total_outage(&self) -> bool {
        self.is_total_outage
    }

    pub(super) fn update<'a>(
        &mut self,
        nodes: impl Iterator<Item = (&'a ObjectKey, &'a NodeHealth)>,
        now: Instant,
    ) {
        let mut zones: BTreeMap<&ZoneKey, Zone<'_>> = BTreeMap::new();
        for (key, health) in nodes {
            let zone = zones.entry(&health.zone).or_default();
            if health.is_counted {
                zone.counted += 1;
                if !health.is_ready {
                    zone.not_ready += 1;
                }
            }
            if health.has_failed {
                zone.failed.push((key, health));
            }
        }

        let counted: usize = zones.values().map(|zone| zone.counted).sum();
        let not_ready: usize = zones.values().map(|zone| zone.not_ready).sum();
        self.is_total_outage = counted > 0 && not_ready == counted;
        self.is_eviction_stopped = false;
        self.last_tainted.retain(|zone, _| zones.contains_key(zone));

        let is_mass_failure = self.is_total_outage && not_ready >= FAILED_MIN;
        let mut evicting = BTreeSet::new();
        let mut queued = BTreeMap::new();
        for (name, zone) in zones {
            let interval = if is_mass_failure { None } else { zone.interval() };
            let Some(interval) = interval else {
                self.is_eviction_stopped = true;
                continue;
            };

            let mut waiting = Vec::new();
            for (key, health) in zone.failed {
                // Kubernetes taints no node then, however few there are. A kubelet that starts would reject
                // the pods that do not tolerate the taint.
                if self.is_total_outage && health.reporter != Reporter::Agent {
                    continue;
                }

                if self.allows(key, health) {
                    evicting.insert(key.clone());
                } else {
                    waiting.push((self.queued.get(key).copied().unwrap_or(now), key));
                }
            }

            let is_interval_over = self
                .last_tainted
                .get(name)
                .is_none_or(|last| now >= *last + interval);
            if let Some((since, key)) = waiting.iter().min()
                && is_interval_over
                && now >= *since + TAINT_DELAY
            {
                evicting.insert((*key).clone());
                self.last_tainted.insert(name.clone(), now);
            }
            queued.extend(waiting.into_iter().map(|(since, key)| (key.clone(), since)));
        }

        self.evicting = evicting;
        self.queued = queued;
        self.has_run = true;
    }
}

impl Zone<'_> {
    /// The time between two evicted nodes; `None` to evict none.
    fn interval(&self) -> Option<Duration> {
        // If a whole zone fails while others work, the outage is real, and evictions run at the normal rate.
        let is_partly_disrupted = (FAILED_MIN..self.counted).contains(&self.not_ready)
            && self.not_ready * 100 >= self.counted * FAILED_PERCENT;

        if !is_partly_disrupted {
            Some(INTERVAL)
        } else if self.counted > SMALL_ZONE_NODES_MAX {
            Some(INTERVAL_DISRUPTED)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `zones` has the numbers of ready and of failed nodes. Returns how many nodes are tainted after that
    /// many seconds.
    fn run(
        limiter: &mut EvictionLimiter,
        now: &mut Instant,
        zones: &[(usize, usize)],
        seconds: u64,
    ) -> usize {
        let mut nodes = BTreeMap::new();
        for (zone, (ready, failed)) in zones.iter().enumerate() {
            for index in 0..ready + failed {
                let health = NodeHealth {
                    zone: ZoneKey {
                        region: String::new(),
                        zone: zone.to_string(),
                    },
                    reporter: Reporter::Kubelet,
                    is_ready: index >= *failed,
                    has_failed: index < *failed,
                    is_tainted: false,
                    is_counted: true,
                };
                nodes.insert(ObjectKey::new("", format!("n{zone}-{index}")), health);
            }
        }

        for _ in 0..seconds {
            limiter.update(nodes.iter(), *now);
            *now += Duration::from_secs(1);
        }
        nodes
            .iter()
            .filter(|(key, health)| limiter.allows(key, health))
            .count()
    }

    #[test]
    fn thresholds_and_rates_are_those_of_kubernetes() {
        for (zones, seconds, tainted) in [
            (&[(1, 2)][..], 60, 2),
            (&[(1, 3)], 600, 0),
            (&[(9, 11)], 600, 0),
            (&[(10, 10)], 30, 3),
            (&[(20, 30)], 600, 0),
            (&[(20, 31)], 300, 3),
            (&[(0, 1)], 600, 0),
            (&[(0, 2)], 600, 0),
            (&[(0, 60)], 600, 0),
            (&[(0, 2), (0, 2)], 600, 0),
            (&[(0, 4), (1, 0)], 60, 4),
            (&[(1, 3), (3, 1)], 60, 1),
        ] {
            let found = run(
                &mut EvictionLimiter::default(),
                &mut Instant::now(),
                zones,
                seconds,
            );
            assert_eq!(found, tainted, "{zones:?}");
        }
    }

    #[test]
    fn nodes_that_fail_and_recover_seconds_apart_are_never_tainted() {
        let mut limiter = EvictionLimiter::default();
        let mut now = Instant::now();

        for (failed, seconds) in [(1, 2), (2, 2), (3, 100), (2, 2), (1, 2), (0, 10)] {
            assert_eq!(run(&mut limiter, &mut now, &[(4 - failed, failed)], seconds), 0);
        }
    }

    #[test]
    fn the_limiter_also_stops_evictions_that_are_under_way() {
        let mut limiter = EvictionLimiter::default();
        let mut now = Instant::now();

        assert_eq!(run(&mut limiter, &mut now, &[(3, 1)], 10), 1);
        assert_eq!(run(&mut limiter, &mut now, &[(1, 3)], 1), 0);
        assert_eq!(run(&mut limiter, &mut now, &[(3, 1)], 10), 1);
    }
}
