//! The objects that configure pools.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use serde::Deserialize;
use svcnet_model::metallb::{CONFIG_MAP_NAME, LegacyConfig, NamespaceEffect};
use svcnet_model::read::node;
use svcnet_model::reserved_addresses::{self, Reserved};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{NAMESPACE_METALLB, NAMESPACE_SYSTEM};
use svcnet_runtime::{Change, Index, ResourceName, Scope};

use super::Event;
use super::pool::Pool;
use super::pools::{PoolSet, ReportedObject, Warning, WarningReason};
use super::reservations::Reservations;

#[derive(Default)]
pub(super) struct Configuration {
    pools: Index<Validated<Pool>>,
    nodes: Index<Vec<IpAddr>>,
    /// The InternalIPs of each node, which Services can request.
    internal_ips: Index<Vec<IpAddr>>,
    config_map: Index<Validated<Vec<Pool>>>,
    /// Whether the legacy ConfigMap has BGP peers.
    legacy_peers: Index<bool>,
    /// The addresses and ranges that the servers reserve.
    reserved: Index<Result<Reserved, ConfigError>>,
}

/// Why an object is invalid, as a message for users.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ConfigError(pub(super) String);

/// The last valid state of an object, and the error in the current one.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Validated<T> {
    uid: Option<String>,
    pub(super) valid: Option<T>,
    pub(super) error: Option<ConfigError>,
}

#[derive(Deserialize)]
struct ConfigMapFields {
    data: Option<BTreeMap<String, Option<String>>>,
}

impl<T: Clone> Validated<T> {
    fn new(meta: &ObjectMeta, parsed: Result<T, ConfigError>, last: Option<&Self>) -> Self {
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

    /// Another Kubernetes distribution has no such ConfigMap, and may forbid the watch. The scope is untyped,
    /// because a forbidden untyped watch yields an empty list.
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
            .filter(|pool| pool.rank.namespace_effect() != NamespaceEffect::Ignored)
            .collect();

        let reservations = Reservations::new(self.reserved_by_servers(), &self.nodes, &pools);
        PoolSet::new(&self.pools, config_map, reservations)
    }

    /// The warning about the BGP peers of the legacy ConfigMap. It does not affect allocation.
    pub(super) fn peers_warning(&self) -> Option<Warning> {
        if self.legacy_peers.get(&config_map_key()) != Some(&true) {
            return None;
        }

        Some(Warning {
            object: ReportedObject::ConfigMap,
            reason: WarningReason::PeersIgnored,
            message: "its BGP peers have no effect, so its pools with protocol: bgp are not advertised: \
                      replace them with a BGPPeer, an IPAddressPool and a BGPAdvertisement, and remove their \
                      passwords, which viewers can read"
                .to_string(),
        })
    }

    /// The node that has an InternalIP.
    pub(super) fn node_of(&self, address: IpAddr) -> Option<&str> {
        let (key, _) = self
            .internal_ips
            .iter()
            .find(|(_, addresses)| addresses.contains(&address))?;
        Some(&key.name)
    }

    fn reserved_by_servers(&self) -> Result<Reserved, ConfigError> {
        let key = ObjectKey::new(NAMESPACE_SYSTEM, reserved_addresses::CONFIG_MAP);
        if self.reserved.is_unknown(&key) {
            return Err(ConfigError(format!("the ConfigMap {key} cannot be decoded")));
        }

        self.reserved
            .get(&key)
            .cloned()
            .unwrap_or_else(|| Ok(Reserved::default()))
    }

    /// The uid of an IPAddressPool or of the ConfigMap, which `kubectl describe` needs to find its Events.
    pub(super) fn uid(&self, key: &ObjectKey) -> String {
        let uid = match self.pools.get(key) {
            Some(pool) => pool.uid.clone(),
            None => self.config_map.get(key).and_then(|map| map.uid.clone()),
        };
        uid.unwrap_or_default()
    }

    /// Applies an event, and returns whether the configuration has changed.
    pub(super) fn observe(&mut self, event: Event) -> bool {
        match event {
            Event::Pool(change) => {
                let updates = self.pools.take_with(change, |pool, last| {
                    Some(Validated::new(&pool.metadata, Pool::read(pool), last))
                });
                !updates.is_empty()
            }
            Event::ConfigMap(change) => {
                let peers = self
                    .legacy_peers
                    .take(change.clone(), |map| Some(LegacyConfig::has_peers(map)));
                let updates = self.config_map.take_with(change, |map, last| {
                    if ObjectKey::of(&map.metadata) != config_map_key() {
                        return None;
                    }
                    Some(Validated::new(&map.metadata, read_legacy(map), last))
                });
                !updates.is_empty() || !peers.is_empty()
            }
            Event::Node(change) => {
                let internal = self.internal_ips.take(change.clone(), |object| {
                    Some(node::internal_ips(object).collect())
                });
                let updates = self
                    .nodes
                    .take(change, |node| Some(reserved_addresses::of_node(node)));
                !updates.is_empty() || !internal.is_empty()
            }
            // The addresses stay in use, and the servers restore the ConfigMap.
            Event::Reserved(Change::Delete(_)) => false,
            Event::Reserved(change) => {
                let updates = self.reserved.take(change, |map| Some(read_reserved(map)));
                !updates.is_empty()
            }
            Event::Service(_) | Event::Namespace(_) => false,
        }
    }
}

fn read_legacy(map: &ConfigMap) -> Result<Vec<Pool>, ConfigError> {
    let config = LegacyConfig::read(map).map_err(|error| ConfigError(error.to_string()))?;
    config.pools.iter().map(Pool::read).collect()
}

fn read_reserved(map: &DynamicObject) -> Result<Reserved, ConfigError> {
    let fields = ConfigMapFields::deserialize(&map.data).map_err(|error| ConfigError(error.to_string()))?;
    let entries = fields
        .data
        .iter()
        .flatten()
        .map(|(server, entry)| (server, entry.as_deref().unwrap_or_default()));
    Reserved::read(entries).map_err(|error| ConfigError(error.to_string()))
}
