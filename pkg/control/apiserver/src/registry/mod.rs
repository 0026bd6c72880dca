//! The registry of objects. A write passes defaulting, field ownership, admission and validation before it is
//! committed. No step knows a kind by name: its special cases are fields of [`Kind`].

pub(crate) mod address_pools;
mod attempt;
pub(crate) mod catalog;
mod certificates;
mod commit;
pub(crate) mod compaction;
mod conversion;
mod create;
mod default_class;
mod default_tolerations;
pub(crate) mod definitions;
mod delete;
pub(crate) mod garbage_collector;
pub(crate) mod interception;
mod limit_range;
mod locks;
mod migration;
mod mountable_secrets;
mod mutation;
mod namespace;
mod node_taint;
mod place;
mod pod_scheduling;
mod pod_security;
mod priority;
pub(crate) mod quota;
mod recorder;
pub(crate) mod replaced;
mod resize;
mod rules;
mod runtime_class;
pub(crate) mod servers;
pub(crate) mod service_account;
mod shared_allocations;
mod storage;
mod topology_labels;
mod update;
mod write;
mod write_request;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use anyhow::anyhow;
use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::registry::stored_kinds;
use svcnet_store::{Collection, CollectionSpec, Entry, Key, Range, Store};

pub(crate) use self::commit::unavailable;
pub(crate) use self::delete::DeleteOptions;
use self::locks::{Guard, Locks};
pub(crate) use self::place::Location;
pub(crate) use self::recorder::AdmissionRecorder;
pub use self::servers::Advertiser;
use self::servers::Servers;
use self::shared_allocations::SharedAllocations;
pub(crate) use self::update::{reject_uid, revision_required_error, set_namespace};
pub(crate) use self::write_request::{Outcome, WriteRequest, WriteResult};
use crate::auth::{Authorizer, TOKEN_COLLECTION};
use crate::budget::Budget;
use crate::config::Config;
use crate::object;
use crate::outbound::Outbound;

#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) config: Arc<Config>,
    pub(crate) store: Store,
    pub(crate) budget: Budget,
    pub(crate) servers: Servers,
    pub(crate) authorizer: Authorizer,
    pub(crate) disabled: replaced::Disabled,
    pub(crate) catalog: catalog::Catalog,
    pub(crate) interceptors: interception::Interceptors,
    pub(crate) outbound: Outbound,
    pub(crate) aggregated: garbage_collector::AggregatedObjects,
    allocations: SharedAllocations,
    collections: HashMap<(&'static str, &'static str), Collection>,
    /// The collections of custom resources.
    shared_collections: Vec<Collection>,
    locks: Locks<Key>,
    quotas: quota::Quotas,
    /// Whether this build has no controllers that remove the finalizers of [`storage`].
    lacks_volume_controllers: AtomicBool,
    /// Lists at earlier revisions have expired ([`compaction`]).
    oldest_listable: AtomicU64,
    pub(crate) unfinished_lists: compaction::UnfinishedLists,
}

/// The collections to open the store with.
pub(crate) fn collection_specs() -> Vec<CollectionSpec> {
    let built_in = stored_kinds().map(|kind| CollectionSpec {
        name: kind.resource(),
        volatile: kind.volatile,
        encrypted: kind.encrypted,
    });

    // The volatile ones are used only with a shared datastore: they are never on this host's disk, nor in a
    // snapshot.
    let own = [
        (TOKEN_COLLECTION, false),
        (shared_allocations::COLLECTION, true),
        (servers::COLLECTION, true),
    ]
    .map(|(name, volatile)| CollectionSpec {
        name: name.to_string(),
        volatile,
        encrypted: false,
    });
    let custom = place::shared_names().map(|name| CollectionSpec {
        name,
        ..CollectionSpec::default()
    });

    built_in.chain(own).chain(custom).collect()
}

impl Registry {
    pub(crate) fn new(config: Arc<Config>, store: Store) -> Self {
        let collections = stored_kinds()
            .filter_map(|kind| {
                let collection = store.collection(&kind.resource())?;
                Some(((kind.group, kind.plural), collection))
            })
            .collect();

        Self {
            collections,
            budget: Budget::new(config.limits),
            servers: Servers::new(&store, config.advertise_address),
            authorizer: Authorizer::new(&store, config.ingress_secrets.clone()),
            disabled: replaced::Disabled::new(),
            allocations: SharedAllocations::new(&store, config.clone()),
            catalog: catalog::Catalog::new(&store),
            shared_collections: place::shared_names()
                .filter_map(|name| store.collection(&name))
                .collect(),
            interceptors: interception::Interceptors::new(&store),
            outbound: Outbound::new(&store, config.node_name.clone()),
            config,
            store,
            locks: Locks::default(),
            quotas: quota::Quotas::default(),
            lacks_volume_controllers: AtomicBool::new(false),
            aggregated: garbage_collector::AggregatedObjects::default(),
            oldest_listable: AtomicU64::new(0),
            unfinished_lists: compaction::UnfinishedLists::default(),
        }
    }

    /// Restores the admission hooks' state from the store. Fails if an object is damaged.
    pub(crate) fn restore_admissions(&self) -> anyhow::Result<()> {
        // Cluster-scoped kinds come first, so that address ranges precede the Services that use them.
        let (global, namespaced): (Vec<&'static Kind>, Vec<_>) = stored_kinds().partition(|k| !k.namespaced);
        for kind in global.into_iter().chain(namespaced) {
            let snapshot = self.store.list(self.collection(kind), &Range::default(), None);
            for (path, entry) in snapshot.map(|s| s.entries).unwrap_or_default() {
                let object = object::parse(&entry).map_err(|_| {
                    let resource = kind.resource();
                    anyhow!(
                        "the stored object {resource} {path} is damaged; restore the data directory from a \
                         backup"
                    )
                })?;
                for admission in &self.config.admissions {
                    admission.restore(kind, &object);
                }
            }
        }

        self.allocations.follow();
        Ok(())
    }

    pub(crate) fn location(&self, kind: &Kind) -> Location {
        if kind.defined.is_some() {
            return Location::custom(&self.shared_collections, kind);
        }
        let kind = kind.stored();
        // The store was opened with a collection for each kind.
        Location::built_in(self.collections[&(kind.group, kind.plural)])
    }

    /// The collection to watch for changes. A custom kind shares it with others.
    pub(crate) fn collection(&self, kind: &Kind) -> Collection {
        self.location(kind).collection
    }

    pub(crate) fn key(&self, kind: &Kind, namespace: &str, name: &str) -> Key {
        self.location(kind).key(namespace, name)
    }

    pub(crate) fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Entry> {
        self.store.get(&self.key(kind, namespace, name))
    }

    /// All objects of a kind, or those of one namespace.
    pub(crate) fn entries(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Entry> + use<> {
        let range = Range {
            namespace: namespace.map(str::to_string),
            ..Range::default()
        };
        let snapshot = self.location(kind).list(&self.store, &range, None);
        let entries = snapshot.map(|s| s.entries).unwrap_or_default();
        entries.into_iter().map(|(_, entry)| entry)
    }

    /// Like [`Self::entries`], parsed.
    pub(crate) fn objects(
        &self,
        kind: Option<&Kind>,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Value> + use<> {
        kind.map(|kind| self.entries(kind, namespace))
            .into_iter()
            .flatten()
            .filter_map(|entry| object::parse(&entry).ok())
    }

    /// Locks an object against other writers, from reading it until the admission hooks know the outcome. The
    /// store's compare-and-swap protects the data without this, but not the state of the hooks.
    async fn lock(&self, key: &Key) -> Guard<'_, Key> {
        self.locks.lock(key.clone()).await
    }
}
