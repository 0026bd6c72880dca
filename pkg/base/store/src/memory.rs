//! The store's memory: all readable data, and the watchers of its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, RwLockReadGuard, RwLockWriteGuard};

use svcnet_sync::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::history::{self, Event, History};
use crate::key::{Collection, CollectionSpec};
use crate::keyring::Keyring;
use crate::state::{State, Table};
use crate::value::Entry;

#[derive(Debug)]
pub(crate) struct Shared {
    state: RwLock<State>,
    pub(crate) changed: Vec<watch::Sender<u64>>,
    /// The revision of `state`.
    revision: watch::Sender<u64>,
    pub(crate) specs: Vec<CollectionSpec>,
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) failed: OnceLock<Arc<str>>,
    /// Cancelled once the disk accepts writes again after the store has failed.
    pub(crate) disk_recovered: CancellationToken,
    /// Set while the disk is full.
    disk_full: RwLock<Option<Arc<str>>>,
}

impl Shared {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    pub(crate) fn new(
        revision: u64,
        tables: Vec<Table>,
        specs: &[CollectionSpec],
        keyring: Option<Arc<Keyring>>,
    ) -> Self {
        Self {
            state: RwLock::new(State { revision, tables }),
            changed: specs.iter().map(|_| watch::Sender::new(revision)).collect(),
            revision: watch::Sender::new(revision),
            specs: specs.to_vec(),
            keyring,
            failed: OnceLock::new(),
            disk_recovered: CancellationToken::new(),
            disk_full: RwLock::default(),
        }
    }

    /// Applies changes atomically and wakes watchers. `revision` is that of the last change, or a later one.
    pub(crate) fn apply(&self, changes: Vec<(Collection, Event)>, revision: u64) {
        let mut changed_collections = BTreeSet::new();
        let revision = {
            let mut state = self.write();
            for (collection, event) in changes {
                state.apply(collection, event);
                changed_collections.insert(collection);
            }
            history::limit_total(state.tables.iter_mut().map(|table| &mut table.history));
            state.revision = state.revision.max(revision);
            state.revision
        };

        for collection in changed_collections {
            self.changed[usize::from(collection.0)].send_replace(revision);
        }
        self.revision.send_replace(revision);
    }

    /// Replaces all objects, without a history, so that watchers get [`Compacted`](crate::Compacted).
    pub(crate) fn replace(&self, revision: u64, entries: Vec<BTreeMap<Arc<str>, Entry>>) {
        {
            let mut state = self.write();
            state.revision = revision;
            state.tables = tables(revision, entries);
        }
        for changed in &self.changed {
            changed.send_replace(revision);
        }
        self.revision.send_replace(revision);
    }

    /// Waits until memory has this revision.
    pub(crate) async fn wait_for_revision(&self, revision: u64) {
        // This cannot fail, because `self` owns the sender.
        _ = self
            .revision
            .subscribe()
            .wait_for(|current| *current >= revision)
            .await;
    }

    pub(crate) fn set_failed(&self, why: &Arc<str>) {
        _ = self.failed.set(why.clone());
    }

    /// Records why the disk is full, or clears that state. Returns whether the state changed.
    pub(crate) fn set_disk_full(&self, why: Option<&Arc<str>>) -> bool {
        let mut disk_full = self.disk_full.write();
        let has_changed = disk_full.is_some() != why.is_some();
        *disk_full = why.cloned();
        has_changed
    }

    /// The error message, while the disk is full.
    pub(crate) fn disk_full(&self) -> Option<Arc<str>> {
        self.disk_full.read().clone()
    }
}

pub(crate) fn tables(revision: u64, entries: Vec<BTreeMap<Arc<str>, Entry>>) -> Vec<Table> {
    entries
        .into_iter()
        .map(|entries| Table {
            entries,
            history: History::new(revision),
        })
        .collect()
}
