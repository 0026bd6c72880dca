//! Counts the addresses in use of each pool, for the status of IPAddressPools and for MetalLB's metrics, on
//! which alerts for full pools are based.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::Api;
use serde_json::json;
use svcnet_model::metallb::{IPAddressPool, IPAddressPoolStatus};
use svcnet_model::types::{Family, ObjectKey};
use svcnet_runtime::controller::{Controller, Events, Mark, Writer, changes};
use svcnet_runtime::ops::series::{Gauge, Labels};
use svcnet_runtime::{Index, Informers, Scope};
use tokio::time::Instant;

use super::Event;
use super::configuration::Configuration;
use super::pools::{PoolEntry, PoolSet};
use super::service::LbService;
use crate::requests::{ignore_not_found, merge_status};

/// Placeholder for a pool without a status. Real counts are never negative.
const UNKNOWN: IPAddressPoolStatus = IPAddressPoolStatus {
    assigned_ipv4: -1,
    assigned_ipv6: -1,
    available_ipv4: -1,
    available_ipv6: -1,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pool: ObjectKey,
    status: IPAddressPoolStatus,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {:?} to {}", self.status, self.pool)
    }
}

/// Counts at most once a second, because many Services may change together.
#[derive(Default)]
pub(crate) struct UsageController {
    class: Option<String>,
    configuration: Configuration,
    statuses: Index<IPAddressPoolStatus>,
    services: Index<Vec<IpAddr>>,
    is_current: bool,
    usage: BTreeMap<ObjectKey, IPAddressPoolStatus>,
    /// The metrics of the pools, by name.
    gauges: BTreeMap<String, [Gauge; 2]>,
}

impl UsageController {
    /// `class` is the `loadBalancerClass` of the Services that get addresses from the pools.
    pub(crate) fn new(class: Option<String>) -> Self {
        Self {
            class,
            ..Self::default()
        }
    }

    fn count(&mut self) {
        let pools = self.configuration.pool_set();
        let addresses: BTreeSet<IpAddr> = self.services.iter().flat_map(|(_, all)| all).copied().collect();

        let mut gauges = BTreeMap::new();
        self.usage.clear();
        for (entry, status) in usage(&pools, &addresses) {
            let rank = &entry.pool.rank;
            self.usage
                .insert(ObjectKey::new(rank.namespace(), rank.name()), status);
            // If two pools have the same name, the addresses count for the first.
            gauges
                .entry(entry.pool.name().to_string())
                .or_insert_with_key(|name| open_gauges(name, &status));
        }
        self.gauges = gauges;
    }
}

fn usage<'a>(pools: &'a PoolSet, addresses: &BTreeSet<IpAddr>) -> Vec<(&'a PoolEntry, IPAddressPoolStatus)> {
    let owners: Vec<(Family, &PoolEntry)> = addresses
        .iter()
        .filter_map(|address| Some((Family::of(*address), pools.of(*address)?)))
        .collect();

    let mut usage = Vec::new();
    for entry in pools.iter() {
        let (assigned_ipv4, available_ipv4) = counts(pools, &owners, entry, Family::V4);
        let (assigned_ipv6, available_ipv6) = counts(pools, &owners, entry, Family::V6);
        let status = IPAddressPoolStatus {
            assigned_ipv4,
            assigned_ipv6,
            available_ipv4,
            available_ipv6,
        };
        usage.push((entry, status));
    }
    usage
}

/// The numbers of assigned and of available addresses of one family in a pool. `owners` has the family and
/// the pool of each address in use.
fn counts(pools: &PoolSet, owners: &[(Family, &PoolEntry)], entry: &PoolEntry, family: Family) -> (i64, i64) {
    let assigned = owners
        .iter()
        .filter(|(used_family, owner)| *used_family == family && std::ptr::eq(*owner, entry))
        .count();
    let taken = assigned + pools.reserved_in(&entry.pool, family);

    let size = if entry.disabled_reason.is_some() {
        0
    } else {
        entry.pool.size(family)
    };
    let available = size.saturating_sub(taken as u128);

    (
        i64::try_from(assigned).unwrap_or(i64::MAX),
        i64::try_from(available).unwrap_or(i64::MAX),
    )
}

fn open_gauges(pool: &str, status: &IPAddressPoolStatus) -> [Gauge; 2] {
    let assigned = status.assigned_ipv4.saturating_add(status.assigned_ipv6);
    let available = status.available_ipv4.saturating_add(status.available_ipv6);
    let total = assigned.saturating_add(available);
    let labels = Labels::new(&[("pool", pool)]);

    [
        Gauge::open(
            "metallb_allocator_addresses_in_use_total",
            &labels,
            float(assigned),
        ),
        Gauge::open("metallb_allocator_addresses_total", &labels, float(total)),
    ]
}

#[expect(
    clippy::cast_precision_loss,
    reason = "the size of an IPv6 pool saturates anyway"
)]
fn float(number: i64) -> f64 {
    number as f64
}

/// The LoadBalancer addresses of a Service, if svcnet assigned them.
fn addresses(service: &Service, class: Option<&str>) -> Option<Vec<IpAddr>> {
    let service = LbService::from_object(service, class);
    if !service.is_candidate() || service.record.addresses.is_empty() {
        return None;
    }
    Some(service.record.addresses)
}

/// Watches pools and the objects that determine their use.
pub(super) fn watch(informers: &Informers) -> Events<Event> {
    Events::from_iter([
        changes(informers, Scope::default(), Event::Service),
        changes(informers, Scope::default(), Event::Pool),
        changes(informers, Configuration::config_map_scope(), Event::ConfigMap),
        changes(informers, Scope::default(), Event::Node),
        changes(informers, Configuration::reserved_scope(), Event::Reserved),
    ])
}

impl Controller for UsageController {
    type Key = ObjectKey;
    type Event = Event;
    type Plan = Plan;

    const NAME: &'static str = "pool-usage";
    const PERIOD: Duration = Duration::from_secs(1);

    fn watch(informers: &Informers) -> Events<Event> {
        watch(informers)
    }

    fn observe(&mut self, event: Event, _: Mark<'_, ObjectKey>) {
        let updates = match &event {
            Event::Service(change) => {
                let class = self.class.as_deref();
                let updates = self
                    .services
                    .take(change.clone(), |service| addresses(service, class));
                updates.len()
            }
            Event::Pool(change) => {
                let updates = self
                    .statuses
                    .take(change.clone(), |pool| Some(pool.status.unwrap_or(UNKNOWN)));
                updates.len()
            }
            Event::ConfigMap(_) | Event::Namespace(_) | Event::Node(_) | Event::Reserved(_) => 0,
        };

        let is_reconfigured = self.configuration.observe(event);
        if updates > 0 || is_reconfigured {
            self.is_current = false;
        }
    }

    fn is_synced(&self) -> bool {
        self.services.is_synced() && self.configuration.is_synced()
    }

    fn plan(&mut self, key: &ObjectKey) -> Option<Plan> {
        let status = *self.usage.get(key)?;
        let observed = self.statuses.get(key)?;
        if status == *observed {
            return None;
        }
        Some(Plan {
            pool: key.clone(),
            status,
        })
    }

    async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
        let pools: Api<IPAddressPool> = Api::namespaced(writer.client.clone(), &plan.pool.namespace);
        let patch = json!({"status": plan.status});
        ignore_not_found(merge_status(&pools, &plan.pool.name, patch).await)
    }

    fn tick(&mut self, _: Instant, mark: Mark<'_, ObjectKey>) {
        if !self.is_synced() || self.is_current {
            return;
        }

        self.is_current = true;
        self.count();
        for key in self.usage.keys() {
            mark(key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pools::set_of;
    use super::*;

    fn pool(name: &str, addresses: &[&str]) -> IPAddressPool {
        let metadata = json!({"name": name, "namespace": "metallb-system"});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"addresses": addresses}})).unwrap()
    }

    #[test]
    fn usage_counts_assigned_and_available_addresses() {
        let pools = set_of(&[
            pool("a", &["10.0.0.0/28", "fd00::/64"]),
            pool("b", &["10.0.0.8/28"]),
        ]);
        let addresses = ["10.0.0.1", "10.0.0.2", "fd00::1", "192.0.2.1"].map(|text| text.parse().unwrap());

        let statuses: Vec<(&str, IPAddressPoolStatus)> = usage(&pools, &addresses.into())
            .into_iter()
            .map(|(entry, status)| (entry.pool.name(), status))
            .collect();

        let used = IPAddressPoolStatus {
            assigned_ipv4: 2,
            assigned_ipv6: 1,
            available_ipv4: 14,
            available_ipv6: i64::MAX,
        };
        assert_eq!(statuses, [("a", used), ("b", IPAddressPoolStatus::default())]);
        assert_eq!(
            json!(used),
            json!({
                "assignedIPv4": 2,
                "assignedIPv6": 1,
                "availableIPv4": 14,
                "availableIPv6": i64::MAX,
            })
        );
    }
}
