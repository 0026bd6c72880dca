//! Addresses and ports that the servers of a shared datastore allocate.
//!
//! The allocators are admission hooks with their state in memory. A single server stores nothing but the
//! objects. Servers that share a datastore also store a record for each allocated address or port, in the
//! same transaction as its object: if two servers pick the same one, one transaction fails, and its server
//! picks another.
//!
//! The allocators follow the records. If they lag behind, a write only needs another try.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Value, json};
use svcnet_api::registry::stored_kinds;
use svcnet_api::{Claims, Reservation};
use svcnet_store::{Change, CommitError, Key, Range, Store, Template, Watcher, Write};
use svcnet_sync::Mutex;

use super::{Registry, WriteRequest};
use crate::config::Config;
use crate::object;
use crate::records::{self, Records};

pub(crate) const COLLECTION: &str = "claims.svcnet.io";

#[derive(Debug)]
pub(super) struct SharedAllocations {
    records: Records,
    config: Arc<Config>,
    known: Mutex<KnownRecords>,
}

/// The records that the allocators know.
#[derive(Debug, Default)]
struct KnownRecords {
    watcher: Option<Watcher>,
    paths: BTreeSet<Arc<str>>,
}

/// A record that was created or deleted.
struct RecordChange {
    path: Arc<str>,
    exists: bool,
}

impl KnownRecords {
    /// The changes since the last call.
    fn changes(&mut self, records: &Records) -> Vec<RecordChange> {
        let mut changes = Vec::new();
        while let Some(watcher) = &mut self.watcher {
            match watcher.pending() {
                Ok(pending) => {
                    changes.extend(pending.events.iter().map(|event| RecordChange {
                        path: event.path.clone(),
                        exists: !event.deleted,
                    }));
                    if !pending.more {
                        break;
                    }
                }
                Err(_) => self.watcher = None,
            }
        }

        for RecordChange { path, exists } in &changes {
            if *exists {
                self.paths.insert(path.clone());
            } else {
                self.paths.remove(path);
            }
        }

        if self.watcher.is_none() {
            changes.extend(self.relist(records));
        }

        changes
    }

    fn relist(&mut self, records: &Records) -> Vec<RecordChange> {
        let Some(snapshot) = records.snapshot() else {
            return Vec::new();
        };

        self.watcher = records.watch(Some(snapshot.revision));
        let paths: BTreeSet<Arc<str>> = snapshot.entries.into_iter().map(|(path, _)| path).collect();
        let deleted = self.paths.difference(&paths).map(|path| RecordChange {
            path: path.clone(),
            exists: false,
        });
        let new = paths.difference(&self.paths).map(|path| RecordChange {
            path: path.clone(),
            exists: true,
        });
        let changes = deleted.chain(new).collect();
        self.paths = paths;
        changes
    }
}

impl SharedAllocations {
    pub(super) fn new(store: &Store, config: Arc<Config>) -> Self {
        Self {
            records: Records::new(store, COLLECTION),
            config,
            known: Mutex::default(),
        }
    }

    /// Notifies the allocators of what other servers have allocated and freed.
    pub(super) fn follow(&self) {
        if !self.records.store.is_shared() {
            return;
        }

        let mut known = self.known.lock();
        for RecordChange { path, exists } in known.changes(&self.records) {
            self.observe(records::name(&path), exists);
        }
    }

    fn observe(&self, allocation: &str, taken: bool) {
        for admission in &self.config.admissions {
            admission.observe(allocation, taken);
        }
    }

    /// The records to write along with an object.
    pub(super) fn writes(&self, request: &WriteRequest, reservations: &[Box<dyn Reservation>]) -> Vec<Write> {
        let mut writes = Vec::new();
        if !self.records.store.is_shared() {
            return writes;
        }

        for Claims { taken, freed } in reservations.iter().map(|r| r.claims()) {
            writes.extend(
                taken
                    .iter()
                    .map(|name| self.take(name, &request.namespace, &request.name)),
            );
            writes.extend(freed.iter().filter_map(|name| self.free(name, request)));
        }

        writes
    }

    fn take(&self, allocation: &str, namespace: &str, name: &str) -> Write {
        Write {
            key: self.records.key(allocation),
            change: Change::Put(record(namespace, name)),
            expect: None,
            guards: Vec::new(),
        }
    }

    /// Deletes a record, if it belongs to this object.
    fn free(&self, allocation: &str, request: &WriteRequest) -> Option<Write> {
        let (owner, revision) = self.records.get::<Value>(allocation)?;
        let namespace = request.namespace.as_str();
        let name = request.name.as_str();
        if owner["namespace"] != namespace || owner["name"] != name {
            return None;
        }

        Some(Write {
            key: self.records.key(allocation),
            change: Change::Delete(record(namespace, name)),
            expect: Some(revision),
            guards: Vec::new(),
        })
    }

    /// Marks the allocations that belong to other objects as taken again. Call this after a failed write has
    /// released its reservations.
    pub(super) async fn resync_after_failure(&self, writes: &[Write]) {
        if writes.is_empty() {
            return;
        }

        // If the datastore is unavailable, the next write reports it.
        _ = self.records.store.sync().await;
        self.follow();

        for write in writes.iter().filter(|w| matches!(w.change, Change::Put(_))) {
            if self.records.store.get(&write.key).is_some() {
                self.observe(records::name(write.key.path()), true);
            }
        }
    }
}

impl Registry {
    /// Adds the records that objects lack because they were stored in another way, for example from a backup.
    pub(crate) async fn repair_allocations(&self) -> Result<(), CommitError> {
        if !self.store.is_shared() || self.config.admissions.is_empty() {
            return Ok(());
        }

        for kind in stored_kinds() {
            let collection = self.collection(kind);
            let snapshot = self.store.list(collection, &Range::default(), None);
            for (path, entry) in snapshot.map(|s| s.entries).unwrap_or_default() {
                let Ok(object) = object::parse(&entry) else {
                    continue;
                };

                let (namespace, name) = path.split_once('/').unwrap_or(("", &path));
                let allocations = self
                    .config
                    .admissions
                    .iter()
                    .flat_map(|admission| admission.claims(kind, &object));
                for allocation in allocations {
                    if self.allocations.records.get::<Value>(&allocation).is_some() {
                        continue;
                    }

                    let write = Write {
                        guards: vec![(Key::new(collection, namespace, name), entry.revision)],
                        ..self.allocations.take(&allocation, namespace, name)
                    };
                    match self.store.commit(write).await {
                        // Another server wrote it first, or the object has changed along with its records.
                        Ok(_) | Err(CommitError::Conflict { .. } | CommitError::Guard { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }

        Ok(())
    }
}

fn record(namespace: &str, name: &str) -> Template {
    records::template(&json!({"namespace": namespace, "name": name}))
}
