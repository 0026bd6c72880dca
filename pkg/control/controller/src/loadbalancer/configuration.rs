//! The objects that configure pools.

use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use svcnet_api::Fields as _;
use svcnet_api::metallb::{CONFIG_MAP_NAME, LegacyConfig, NamespaceEffect};
use svcnet_api::reserved_addresses::{self, Reserved};
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::{NAMESPACE_METALLB, NAMESPACE_SYSTEM};
use svcnet_runtime::{Change, Index, ResourceName, Scope};

use super::Event;
use super::pool::Pool;
use super::pools::PoolSet;
use super::reservations::Reservations;

#[derive(Default)]
pub(super) struct Configuration {
    pools: Index<Configured<Pool>>,
    nodes: Index<Vec<IpAddr>>,
    config_map: Index<Configured<Vec<Pool>>>,
    /// What the servers reserve.
    reserved: Index<Result<Reserved, String>>,
}

/// The last valid state of an object, and the error in the current one.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Configured<T> {
    uid: Option<String>,
    pub(super) valid: Option<T>,
    pub(super) error: Option<String>,
}

impl<T: Clone> Configured<T> {
    fn new(meta: &ObjectMeta, parsed: Result<T, String>, last: Option<&Self>) -> Self {
        let last = last.filter(|last| last.uid == meta.uid);
        let (valid, error) = match parsed {
            Ok(valid) => (Some(valid), None),
            Err(error) => (last.and_then(|last| last.valid.clone()), Some(error)),
        };
        Self {
            uid: meta.uid.clone(),
            valid,
            error,
        }
    }
}

pub(super) fn config_map_key() -> ObjectKey {
    ObjectKey::new(NAMESPACE_METALLB, CONFIG_MAP_NAME)
}

impl Configuration {
    pub(super) fn config_map_scope() -> Scope {
        Scope {
            namespace: Some(NAMESPACE_METALLB.to_string()),
            fields: Some(format!("metadata.name={CONFIG_MAP_NAME}")),
            ..Scope::default()
        }
    }

    /// Another Kubernetes has no such ConfigMap. Without a type, a watch that it forbids is an empty list.
    pub(super) fn reserved_scope() -> Scope {
        Scope {
            namespace: Some(NAMESPACE_SYSTEM.to_string()),
            fields: Some(format!("metadata.name={}", reserved_addresses::CONFIG_MAP)),
            resource: Some(ResourceName {
                group: "",
                version: "v1",
                kind: "ConfigMap",
                plural: "configmaps",
            }),
            ..Scope::default()
        }
    }

    pub(super) fn is_synced(&self) -> bool {
        self.pools.is_synced()
            && self.nodes.is_synced()
            && self.config_map.is_synced()
            && self.reserved.is_synced()
    }

    pub(super) fn pool_set(&self) -> PoolSet {
        let config_map = self.config_map.get(&config_map_key());
        let objects = self.pools.iter().filter_map(|(_, pool)| pool.valid.as_ref());
        let legacy = config_map.iter().flat_map(|map| map.valid.iter().flatten());
        let pools: Vec<&Pool> = objects
            .chain(legacy)
            .filter(|pool| pool.rank.standing() != NamespaceEffect::Ignored)
            .collect();

        let reservations = Reservations::new(self.reserved_by_servers(), &self.nodes, &pools);
        PoolSet::new(&self.pools, config_map, reservations)
    }

    fn reserved_by_servers(&self) -> Result<Reserved, String> {
        let key = ObjectKey::new(NAMESPACE_SYSTEM, reserved_addresses::CONFIG_MAP);
        if self.reserved.is_unknown(&key) {
            return Err(format!("the ConfigMap {key} cannot be decoded"));
        }
        self.reserved
            .get(&key)
            .cloned()
            .unwrap_or_else(|| Ok(Reserved::default()))
    }

    /// The uid of an IPAddressPool or of the ConfigMap, which `kubectl describe` needs to find its Events.
    pub(super) fn uid(&self, key: &ObjectKey) -> String {
        let pool = self.pools.get(key).map(|pool| &pool.uid);
        let uid = pool.or_else(|| Some(&self.config_map.get(key)?.uid));
        uid.cloned().flatten().unwrap_or_default()
    }

    /// Whether the event changes the configuration.
    pub(super) fn observe(&mut self, event: Event) -> bool {
        match event {
            Event::Pool(change) => {
                let updates = self.pools.take_with(change, |pool, last| {
                    Some(Configured::new(&pool.metadata, Pool::read(pool), last))
                });
                !updates.is_empty()
            }
            Event::ConfigMap(change) => {
                let updates = self.config_map.take_with(change, |map, last| {
                    let config = LegacyConfig::read(map).map_err(|error| error.to_string());
                    let pools = config.and_then(|config| config.pools.iter().map(Pool::read).collect());
                    (ObjectKey::of(&map.metadata) == config_map_key())
                        .then(|| Configured::new(&map.metadata, pools, last))
                });
                !updates.is_empty()
            }
            Event::Node(change) => {
                let updates = self
                    .nodes
                    .take(change, |node| Some(reserved_addresses::of_node(node)));
                !updates.is_empty()
            }
            // The addresses stay in use, and the servers restore the ConfigMap.
            Event::Reserved(Change::Delete(_)) => false,
            Event::Reserved(change) => !self
                .reserved
                .take(change, |map| Some(read_reserved(map)))
                .is_empty(),
            Event::Service(_) | Event::Namespace(_) => false,
        }
    }
}

fn read_reserved(map: &DynamicObject) -> Result<Reserved, String> {
    Reserved::read(map.data.entries("data")).map_err(|error| error.to_string())
}
