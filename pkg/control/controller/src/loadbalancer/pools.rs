//! The pools that LoadBalancer addresses come from: all IPAddressPools and the legacy ConfigMap.
//!
//! An error in one object does not affect the others. An object that becomes invalid keeps its last valid
//! state. If two pools overlap, the first ([`svcnet_model::metallb::Rank`]) stays in use, and the other is
//! disabled: it assigns no new addresses, but Services keep theirs.

use std::fmt;
use std::net::IpAddr;

use svcnet_model::metallb::{Conflict, NamespaceEffect, SpecialRange};
use svcnet_model::types::{Family, ObjectKey};
use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::Index;

use super::configuration::Validated;
use super::pool::{Pool, Requester};
use super::reservations::{Holder, POOLED_PER_NODE_MAX, Reservations};
use super::service::{LbService, Request};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum ReportedObject {
    Pool(ObjectKey),
    ConfigMap,
    Service(ObjectKey),
}

/// A problem with a part of the configuration, for users.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Warning {
    pub(super) object: ReportedObject,
    pub(super) reason: WarningReason,
    pub(super) message: String,
}

/// The reason of a warning's Event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum WarningReason {
    InvalidConfig,
    /// The pool is not in `metallb-system`.
    WrongNamespace,
    /// A node has the address.
    NodeAddress,
    /// The API or a server has the address, or it is a loopback, multicast or other special address.
    ReservedAddress,
    /// The legacy ConfigMap has BGP peers.
    PeersIgnored,
}

impl WarningReason {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::InvalidConfig => "InvalidConfig",
            Self::WrongNamespace => "WrongNamespace",
            Self::NodeAddress => "NodeAddress",
            Self::ReservedAddress => "ReservedAddress",
            Self::PeersIgnored => "PeersIgnored",
        }
    }
}

/// All pools, in order of precedence.
#[derive(Debug, Clone, Default)]
pub(super) struct PoolSet {
    pools: Vec<PoolEntry>,
    reservations: Reservations,
    warnings: Vec<Warning>,
    /// Whether an object never had a valid state.
    incomplete: bool,
}

#[derive(Debug, Clone)]
pub(super) struct PoolEntry {
    pub(super) pool: Pool,
    /// Why it assigns no new addresses.
    pub(super) disabled_reason: Option<String>,
}

impl PoolSet {
    pub(super) fn new(
        objects: &Index<Validated<Pool>>,
        config_map: Option<&Validated<Vec<Pool>>>,
        reservations: Reservations,
    ) -> Self {
        let mut set = Self {
            reservations,
            ..Self::default()
        };

        let mut pools: Vec<&Pool> = Vec::new();
        for (key, object) in objects.iter() {
            set.warn_of_error(object, ReportedObject::Pool(key.clone()));
            if let Some(pool) = &object.valid {
                pools.push(pool);
            }
        }

        pools.sort_by(|a, b| a.rank.cmp(&b.rank));
        for pool in pools {
            let key = ObjectKey::new(pool.rank.namespace(), pool.rank.name());
            set.add(pool, ReportedObject::Pool(key));
        }

        if let Some(config_map) = config_map {
            set.warn_of_error(config_map, ReportedObject::ConfigMap);
            for pool in config_map.valid.iter().flatten() {
                set.add(pool, ReportedObject::ConfigMap);
            }
        }

        // Other messages quote the first warning, and must not depend on the order of the objects.
        set.warnings.sort_by(|a, b| a.message.cmp(&b.message));
        set
    }

    fn warn_of_error<T>(&mut self, validated: &Validated<T>, object: ReportedObject) {
        self.incomplete |= validated.valid.is_none();
        let Some(error) = &validated.error else { return };

        let effect = if validated.valid.is_some() {
            "the last valid configuration stays in use"
        } else {
            "Services keep their addresses, but no new ones are assigned from it"
        };
        self.warnings.push(Warning {
            object,
            reason: WarningReason::InvalidConfig,
            message: format!("{error}; {effect}"),
        });
    }

    fn add(&mut self, pool: &Pool, object: ReportedObject) {
        let disabled_reason = self.conflict(pool).or_else(|| self.reservations.conflict(pool));
        let namespace_effect = pool.rank.namespace_effect();

        let warning = match (namespace_effect, &disabled_reason) {
            (NamespaceEffect::Ignored, _) => Some((WarningReason::WrongNamespace, ignored_warning())),
            (NamespaceEffect::Older, None) => {
                Some((WarningReason::WrongNamespace, wrong_namespace_warning()))
            }
            (NamespaceEffect::Older, Some(conflict)) => Some((
                WarningReason::WrongNamespace,
                format!("{conflict}; delete this one once its Services work with the other"),
            )),
            (_, Some(conflict)) => {
                let effect = "it assigns no new addresses, and Services keep those they already have from it";
                Some((WarningReason::InvalidConfig, format!("{conflict}; {effect}")))
            }
            (NamespaceEffect::Home, None) => None,
        };
        if let Some((reason, message)) = warning {
            self.warnings.push(Warning {
                object: object.clone(),
                reason,
                message,
            });
        }

        if namespace_effect == NamespaceEffect::Ignored {
            return;
        }

        self.warn_of_reserved(pool, &object);
        self.pools.push(PoolEntry {
            pool: pool.clone(),
            disabled_reason,
        });
    }

    fn warn_of_reserved(&mut self, pool: &Pool, object: &ReportedObject) {
        for (address, holder) in self.reservations.within(pool) {
            self.warnings.push(Warning {
                object: object.clone(),
                reason: reason_of(holder),
                message: format!("{address} is the address of {holder}: it is not assigned to any Service"),
            });
        }

        for (node, address) in self.reservations.excess_within(pool) {
            self.warnings.push(Warning {
                object: object.clone(),
                reason: WarningReason::NodeAddress,
                message: format!(
                    "node {node:?} has more than {POOLED_PER_NODE_MAX} addresses in pools, and the others, \
                     such as {address}, can be assigned to Services: remove them from the pool"
                ),
            });
        }

        for message in SpecialRange::warnings(&pool.ranges) {
            self.warnings.push(Warning {
                object: object.clone(),
                reason: WarningReason::ReservedAddress,
                message,
            });
        }
    }

    /// Why a pool conflicts with an earlier one.
    fn conflict(&self, pool: &Pool) -> Option<String> {
        let name = pool.name();
        if self.pools.iter().any(|entry| entry.pool.name() == name) {
            return Some(format!("duplicate definition of pool {name:?}"));
        }

        for &range in &pool.ranges {
            for other in &self.pools {
                if let Some(&other_range) = other.pool.ranges.iter().find(|other| other.overlaps(range)) {
                    let conflict = Conflict::Pool {
                        range,
                        pool: name.to_string(),
                        there: other_range,
                        other: other.pool.name().to_string(),
                    };
                    return Some(conflict.to_string());
                }
            }
        }
        None
    }

    pub(super) fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Warns about reserved addresses that a Service has. The Service keeps the address of a node or a
    /// server: it may have had the address first, and a node must not be able to take it over.
    pub(super) fn warnings_for(&self, key: &ObjectKey, service: &LbService) -> Vec<Warning> {
        let mut warnings = Vec::new();
        if !matches!(service.request, Request::Address(_)) {
            return warnings;
        }

        for address in &service.record.addresses {
            if let Some(range) = SpecialRange::of(*address)
                && self.of(*address).is_some()
            {
                warnings.push(Warning {
                    object: ReportedObject::Service(key.clone()),
                    reason: WarningReason::ReservedAddress,
                    message: format!(
                        "{address} is {range}, at which other hosts cannot reach this Service: remove it \
                         from the pool"
                    ),
                });
            }

            let Some(holder) = self.reserved_for(*address) else {
                continue;
            };
            let message = match holder {
                Holder::Api => format!("{address} is the address of {holder}: the Service loses it"),
                Holder::Node(_) | Holder::Server => format!(
                    "{address} is also the address of {holder}, which is unreachable on this Service's \
                     ports: give the Service another address (annotation metallb.io/loadBalancerIPs)"
                ),
            };
            warnings.push(Warning {
                object: ReportedObject::Service(key.clone()),
                reason: reason_of(holder),
                message,
            });
        }

        warnings
    }

    /// Whether the address may belong to an object that never had a valid state.
    pub(super) fn may_be_in_invalid_pool(&self, address: IpAddr) -> bool {
        self.incomplete && self.of(address).is_none()
    }

    pub(super) fn reserved_for(&self, address: IpAddr) -> Option<&Holder> {
        self.reservations.holder(address)
    }

    pub(super) fn get(&self, name: &str) -> Option<&PoolEntry> {
        self.pools.iter().find(|entry| entry.pool.name() == name)
    }

    pub(super) fn of(&self, address: IpAddr) -> Option<&PoolEntry> {
        self.pools.iter().find(|entry| entry.pool.contains(address))
    }

    /// Number of a pool's addresses that are reserved.
    pub(super) fn reserved_in(&self, pool: &Pool, family: Family) -> usize {
        self.reservations
            .within(pool)
            .filter(|(address, _)| Family::of(**address) == family)
            .count()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PoolEntry> {
        self.pools.iter()
    }

    /// The pools for a Service that requests none, in order of preference: restricted pools, then
    /// unrestricted ones. The second group is used only if the first has no free address.
    pub(super) fn candidates(&self, requester: &Requester<'_>) -> [Vec<&Pool>; 2] {
        let mut found: Vec<(u64, &Pool)> = self
            .pools
            .iter()
            .filter(|entry| entry.disabled_reason.is_none())
            .filter_map(|entry| Some((entry.pool.priority(requester)?, &entry.pool)))
            .collect();
        found.sort_by_key(|(priority, pool)| (*priority, pool.name()));

        let (restricted, unrestricted) = found
            .into_iter()
            .map(|(_, pool)| pool)
            .partition(|pool| pool.is_restricted());
        [restricted, unrestricted]
    }
}

fn reason_of(holder: &Holder) -> WarningReason {
    match holder {
        Holder::Node(_) => WarningReason::NodeAddress,
        Holder::Api | Holder::Server => WarningReason::ReservedAddress,
    }
}

fn ignored_warning() -> String {
    format!("this pool has no effect: svcnet uses only IPAddressPools in the namespace {NAMESPACE_METALLB:?}")
}

fn wrong_namespace_warning() -> String {
    format!(
        "svcnet uses this pool only because it predates the requirement to be in the namespace \
         {NAMESPACE_METALLB:?}: create it and its L2Advertisements there, then delete them here"
    )
}

impl fmt::Display for ReportedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pool(key) => write!(f, "IPAddressPool {key}"),
            Self::ConfigMap => f.write_str("ConfigMap metallb-system/config"),
            Self::Service(key) => write!(f, "Service {key}"),
        }
    }
}

#[cfg(test)]
pub(super) fn set_of(objects: &[svcnet_model::metallb::IPAddressPool]) -> PoolSet {
    let mut configuration = super::configuration::Configuration::default();
    configuration.observe(super::Event::Pool(super::pool_warnings::reset(objects)));
    configuration.pool_set()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};
    use svcnet_model::metallb::{ANNOTATION_IGNORED, IPAddressPool};

    use super::*;

    fn pool(name: &str, spec: Value) -> IPAddressPool {
        serde_json::from_value(
            json!({"metadata": {"name": name, "namespace": "metallb-system"}, "spec": spec}),
        )
        .unwrap()
    }

    fn requester<'a>(namespace: &'a str, labels: &'a BTreeMap<String, String>) -> Requester<'a> {
        Requester {
            namespace,
            namespace_labels: Some(labels),
            labels,
        }
    }

    fn candidates(set: &PoolSet, requester: &Requester<'_>) -> Vec<String> {
        let found = set.candidates(requester);
        found
            .iter()
            .flatten()
            .map(|pool| pool.name().to_string())
            .collect()
    }

    fn owner<'a>(set: &'a PoolSet, address: &str) -> Option<&'a str> {
        set.of(address.parse().unwrap()).map(|entry| entry.pool.name())
    }

    #[test]
    fn pools_for_a_namespace_or_service_come_first() {
        let labels: BTreeMap<String, String> = [("tier".to_string(), "front".to_string())].into();
        let set = set_of(&[
            pool("all", json!({"addresses": ["10.0.0.0/28"]})),
            pool(
                "late",
                json!({
                    "addresses": ["10.0.1.0/28"],
                    "serviceAllocation": {"namespaces": ["a"]},
                }),
            ),
            pool(
                "first",
                json!({
                    "addresses": ["10.0.2.0/28"],
                    "serviceAllocation": {"priority": 5, "namespaces": ["a"]},
                }),
            ),
            pool(
                "named",
                json!({"addresses": ["10.0.3.0/28"], "autoAssign": false}),
            ),
            pool(
                "labelled",
                json!({
                    "addresses": ["10.0.4.0/28"],
                    "serviceAllocation": {
                        "priority": 9,
                        "serviceSelectors": [{"matchLabels": {"tier": "front"}}],
                    },
                }),
            ),
        ]);

        assert_eq!(
            candidates(&set, &requester("a", &labels)),
            ["first", "labelled", "late", "all"]
        );
        assert_eq!(candidates(&set, &requester("b", &BTreeMap::new())), ["all"]);
        assert!(!set.get("late").unwrap().pool.admits(&requester("b", &labels)));
    }

    #[test]
    fn of_two_overlapping_pools_the_first_works_and_others_are_not_affected() {
        let set = set_of(&[
            pool("third", json!({"addresses": ["172.30.0.250/32"]})),
            pool("second", json!({"addresses": ["172.30.0.225-172.30.0.240"]})),
            pool("first", json!({"addresses": ["172.30.0.220-172.30.0.229"]})),
            pool("broken", json!({"addresses": ["x"]})),
        ]);

        let all = BTreeMap::new();
        assert_eq!(candidates(&set, &requester("a", &all)), ["first", "third"]);
        assert_eq!(owner(&set, "172.30.0.227"), Some("first"));
        assert_eq!(
            owner(&set, "172.30.0.237"),
            Some("second"),
            "Services keep what they have"
        );

        let warnings: Vec<String> = set
            .warnings()
            .iter()
            .map(|r| format!("{}: {}", r.object, r.message))
            .collect();
        assert_eq!(
            warnings,
            [
                "IPAddressPool metallb-system/second: CIDR \"172.30.0.225-172.30.0.240\" in pool \
                 \"second\" overlaps with already defined CIDR \"172.30.0.220-172.30.0.229\" of pool \
                 \"first\"; it assigns no new addresses, and Services keep those they already have from it",
                "IPAddressPool metallb-system/broken: parsing address pool broken: invalid CIDR \"x\"; \
                 Services keep their addresses, but no new ones are assigned from it",
            ]
        );
        assert!(
            set.may_be_in_invalid_pool("10.0.0.1".parse().unwrap()),
            "the broken pool may have had it"
        );
    }

    fn pool_in_default_namespace(name: &str, range: &str, annotations: Value) -> IPAddressPool {
        let metadata = json!({"name": name, "namespace": "default", "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"addresses": [range]}})).unwrap()
    }

    #[test]
    fn pools_in_metallb_system_take_precedence() {
        let older = pool_in_default_namespace("lan", "10.0.0.0/28", json!({}));
        let ignored_pool = pool_in_default_namespace("new", "10.0.1.0/28", json!({ANNOTATION_IGNORED: "x"}));

        let set = set_of(&[older.clone(), ignored_pool]);
        assert_eq!(candidates(&set, &requester("a", &BTreeMap::new())), ["lan"]);
        assert_eq!(owner(&set, "10.0.1.1"), None);
        let reasons: Vec<WarningReason> = set.warnings().iter().map(|warning| warning.reason).collect();
        assert_eq!(reasons, [WarningReason::WrongNamespace; 2]);

        let moved = set_of(&[older, pool("lan", json!({"addresses": ["10.0.0.0/28"]}))]);
        assert_eq!(
            moved
                .of("10.0.0.1".parse().unwrap())
                .unwrap()
                .pool
                .rank
                .namespace_effect(),
            NamespaceEffect::Home
        );
    }
}
