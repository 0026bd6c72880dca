//! The usage of each quota, maintained incrementally.
//!
//! Each counter lists its namespace once. Each later query first applies the store's changes since the
//! previous one, so the result is exact, and its cost depends on the number of changes instead of the number
//! of objects.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use svcnet_api::Kind;
use svcnet_api::quota::{matches_scopes, usage};
use svcnet_api::types::{Total, Usage};
use svcnet_store::{Range, Watcher};
use svcnet_sync::Mutex;

use crate::object::meta_text;
use crate::registry::delete::{deletion_time, grace_period, saturating_add};
use crate::registry::{Location, Registry};

#[derive(Debug, PartialEq, Eq, Hash)]
struct CounterKey {
    quota_uid: String,
    resource: String,
}

#[derive(Debug, Default)]
pub(super) struct UsageIndex {
    counters: Mutex<HashMap<CounterKey, Arc<Mutex<Counter>>>>,
}

/// The usage of one quota by the objects of one kind.
#[derive(Debug, Default)]
struct Counter {
    /// The quota's scopes at the time of the list.
    scopes: Value,
    /// `None` until the objects are listed.
    watcher: Option<Watcher>,
    sum: Sum,
}

#[derive(Debug, Default)]
struct Sum {
    total: Usage,
    /// The part of `total` that terminating pods release at a deadline, by deadline and name.
    expiring: BTreeMap<(Timestamp, String), Usage>,
}

impl UsageIndex {
    /// The usage of a quota by the objects of a kind, including every committed write.
    pub(super) fn used(&self, registry: &Registry, quota: &Value, kind: &Kind, now: Timestamp) -> Usage {
        let key = CounterKey {
            quota_uid: meta_text(quota, "uid").to_string(),
            resource: kind.resource(),
        };
        let mut counters = self.counters.lock();
        let counter = counters.entry(key).or_default().clone();
        drop(counters);

        let mut counter = counter.lock();
        let scopes = json!([quota["spec"]["scopes"], quota["spec"]["scopeSelector"]]);
        let is_current = counter.scopes == scopes
            && counter
                .apply_changes(&registry.location(kind), quota, kind)
                .is_some();
        if !is_current {
            *counter = Counter::list(registry, quota, kind, scopes);
        }

        counter.sum.expire(now);
        counter.sum.total.clone()
    }

    /// Drops the counters of all quotas but those with these uids.
    pub(super) fn retain(&self, uids: &HashSet<&str>) {
        let mut counters = self.counters.lock();
        counters.retain(|key, _| uids.contains(key.quota_uid.as_str()));
    }
}

impl Counter {
    fn list(registry: &Registry, quota: &Value, kind: &Kind, scopes: Value) -> Self {
        let location = registry.location(kind);
        let range = Range {
            namespace: Some(meta_text(quota, "namespace").to_string()),
            ..Range::default()
        };
        // Only lists at a given revision can fail.
        let Ok(snapshot) = location.list(&registry.store, &range, None) else {
            return Self::default();
        };

        let mut sum = Sum::default();
        for (_, entry) in &snapshot.entries {
            if let Some(object) = parse_in_scope(quota, kind, &entry.value) {
                sum.add(kind, &object);
            }
        }

        let watcher = registry.store.watch(location.collection, snapshot.revision).ok();
        Self { scopes, watcher, sum }
    }

    /// Returns `None` if the objects must be listed again.
    fn apply_changes(&mut self, location: &Location, quota: &Value, kind: &Kind) -> Option<()> {
        let namespace = meta_text(quota, "namespace");
        loop {
            let pending = self.watcher.as_mut()?.pending().ok()?;
            for event in pending
                .events
                .iter()
                .filter(|event| location.matches_event(event, namespace))
            {
                let previous = event.previous.as_ref();
                if let Some(old) = previous.and_then(|entry| parse_in_scope(quota, kind, &entry.value)) {
                    self.sum.remove(kind, &old);
                }
                if !event.deleted
                    && let Some(new) = parse_in_scope(quota, kind, &event.value)
                {
                    self.sum.add(kind, &new);
                }
            }

            if !pending.more {
                return Some(());
            }
        }
    }
}

impl Sum {
    fn add(&mut self, kind: &Kind, object: &Value) {
        let mut usage = usage(kind, object);
        for (name, amount) in &usage {
            let total = self.total.entry(name.clone()).or_default();
            *total = total.plus(*amount);
        }

        if let Some(key) = expiry(kind, object) {
            usage.retain(|name, _| !is_object_count(name));
            self.expiring.insert(key, usage);
        }
    }

    fn remove(&mut self, kind: &Kind, object: &Value) {
        let mut usage = usage(kind, object);
        if let Some(key) = expiry(kind, object) {
            let has_expired = self.expiring.remove(&key).is_none();
            if has_expired {
                // Everything but the object count was released at the deadline.
                usage.retain(|name, _| is_object_count(name));
            }
        }
        subtract(&mut self.total, &usage);
    }

    fn expire(&mut self, now: Timestamp) {
        while let Some(first) = self.expiring.first_entry() {
            let (deadline, _) = first.key();
            if *deadline >= now {
                break;
            }
            subtract(&mut self.total, &first.remove());
        }
    }
}

/// Parses a stored object, if it is in the quota's scope.
fn parse_in_scope(quota: &Value, kind: &Kind, stored: &[u8]) -> Option<Value> {
    let object = serde_json::from_slice(stored).ok()?;
    if matches_scopes(quota, kind, &object) {
        Some(object)
    } else {
        None
    }
}

/// When a terminating pod stops using its resources, so that the pods of an unreachable node do not block
/// their replacements (`QuotaV1Pod` in Kubernetes).
fn expiry(kind: &Kind, object: &Value) -> Option<(Timestamp, String)> {
    if !kind.graceful {
        return None;
    }

    let deleted = deletion_time(object)?;
    let deadline = saturating_add(deleted, SignedDuration::from_secs(grace_period(object)));
    Some((deadline, meta_text(object, "name").to_string()))
}

/// `count/RESOURCE` counts an object for as long as it is stored.
fn is_object_count(name: &str) -> bool {
    name.starts_with("count/")
}

fn subtract(total: &mut Usage, usage: &Usage) {
    for (name, amount) in usage {
        let rest = total.remove(name).unwrap_or_default().minus(*amount);
        if rest.exceeds(Total::default()) {
            total.insert(name.clone(), rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use svcnet_api::registry::by_kind;

    use super::*;

    fn total(sum: &Sum, name: &str) -> Total {
        sum.total.get(name).copied().unwrap_or_default()
    }

    #[track_caller]
    fn assert_usage(sum: &Sum, stored_pods: usize, active_pods: usize, cpu: &str) {
        assert_eq!(total(sum, "count/pods"), Total::count(stored_pods));
        assert_eq!(total(sum, "pods"), Total::count(active_pods));
        assert_eq!(total(sum, "cpu"), Total::of(cpu));
    }

    #[test]
    fn a_pod_that_is_stuck_terminating_releases_its_resources_once() {
        let pods = by_kind("v1", "Pod").unwrap();
        let spec = json!({"containers": [{"resources": {"requests": {"cpu": "300m"}}}]});
        let running = json!({"metadata": {"name": "a"}, "spec": spec});
        let stuck = json!({
            "spec": spec,
            "metadata": {
                "name": "b",
                "deletionTimestamp": "2026-01-01T00:00:30Z",
                "deletionGracePeriodSeconds": 30,
            },
        });
        let mut sum = Sum::default();
        sum.add(pods, &running);
        sum.add(pods, &stuck);

        sum.expire("2026-01-01T00:01:00Z".parse().unwrap());
        assert_usage(&sum, 2, 2, "600m");
        sum.remove(pods, &stuck);
        assert_usage(&sum, 1, 1, "300m");

        sum.add(pods, &stuck);
        sum.expire("2026-01-01T00:01:01Z".parse().unwrap());
        assert_usage(&sum, 2, 1, "300m");
        sum.remove(pods, &stuck);
        assert_usage(&sum, 1, 1, "300m");

        sum.remove(pods, &running);
        assert!(sum.total.is_empty(), "{sum:?}");
        assert!(sum.expiring.is_empty(), "{sum:?}");
    }
}
