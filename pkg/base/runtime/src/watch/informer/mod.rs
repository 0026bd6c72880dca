//! Watches each kind once for all roles of a process, and stores the last known objects on disk.

mod settling;
mod shared_pods;
mod task;

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use kube::Resource;
use kube::api::{ApiResource, GroupVersionKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_sync::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub use self::settling::LeaseRenewals;
use crate::Health;
use crate::cache::Cache;
use crate::watch::failures::Shared;
use crate::watch::refusals::ForbiddenWatches;
use crate::watch::undecodable;

/// A watch blocks when a subscriber lags behind by this many changes.
const QUEUE_LENGTH: usize = 1024;

#[derive(Debug, Clone)]
pub enum Change<K> {
    /// All existing objects. Without a journal, undecodable ones are
    /// [placeholders](undecodable::is_placeholder).
    Reset(Vec<Arc<K>>),
    /// A new or changed object.
    Apply(Arc<K>),
    /// The last state of a deleted object.
    Delete(Arc<K>),
}

/// Selects objects of a kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Scope {
    pub namespace: Option<String>,
    /// A label selector.
    pub labels: Option<String>,
    /// A field selector.
    pub fields: Option<String>,
    /// The kind of `DynamicObject`s and `WholeObject`s.
    pub resource: Option<ResourceName>,
}

impl Scope {
    /// `Api::namespaced` only exists for namespaced kinds, so a field selector selects the namespace.
    fn field_selector(&self) -> Option<String> {
        match (&self.namespace, &self.fields) {
            (Some(namespace), Some(fields)) => Some(format!("metadata.namespace={namespace},{fields}")),
            (Some(namespace), None) => Some(format!("metadata.namespace={namespace}")),
            (None, fields) => fields.clone(),
        }
    }
}

/// Identifies a kind that has no Rust type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ResourceName {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
}

impl From<ResourceName> for ApiResource {
    fn from(name: ResourceName) -> Self {
        let gvk = GroupVersionKind::gvk(name.group, name.version, name.kind);
        Self::from_gvk_with_plural(&gvk, name.plural)
    }
}

/// The kinds in `kinds.rs`. Decoding and encoding a kind takes half a megabyte of code, of which each crate
/// would otherwise have a copy.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be watched yet: add it to the list in pkg/base/runtime/src/watch/kinds.rs"
)]
pub trait Watched: Resource + Clone + Debug + DeserializeOwned + Serialize + Send + Sync + 'static {
    /// Starts the watch. `senders` is a `Vec<mpsc::Sender<Change<Self>>>`.
    #[doc(hidden)]
    fn watch(senders: Box<dyn Any + Send>, scope: Scope, informers: &Informers);

    /// The consequence if the API does not serve this kind. `None` for kinds that every cluster has.
    #[doc(hidden)]
    const ABSENCE: Option<&'static str>;

    /// Whether "forbidden" counts as absence: RBAC roles that were created before the kind existed do not
    /// include it, and the API then refuses the request before it looks for the kind.
    #[doc(hidden)]
    const MAY_BE_REFUSED: bool = false;

    /// Removes the fields that no role reads. They may be secret, and would take up memory and journal space.
    #[doc(hidden)]
    fn trim(&mut self);

    /// Reads the last known objects from a journal.
    #[doc(hidden)]
    fn replay(journal: &Path) -> std::io::Result<Option<Vec<Self>>>;
}

/// The subscribers of a watch that has not started yet.
struct Subscription {
    /// The subscribers, as a `Vec<mpsc::Sender<Change<K>>>`.
    senders: Box<dyn Any + Send>,
    /// The [`Watched::watch`] function of that kind.
    start: fn(Box<dyn Any + Send>, Scope, &Informers),
}

/// The shared watches of a process. Cheap to clone.
#[derive(Clone)]
pub struct Informers {
    client: kube::Client,
    cache: Option<Cache>,
    /// Whether roles may keep their own files in `cache`.
    is_cache_managed: bool,
    shutdown: CancellationToken,
    subscriptions: Arc<Mutex<HashMap<(TypeId, Scope), Subscription>>>,
    failures: Arc<Shared>,
    refusals: Arc<ForbiddenWatches>,
    undecodable: Arc<undecodable::Registry>,
    renewals: LeaseRenewals,
}

impl Informers {
    /// Creates the watches. With a `journal_dir`, roles start with the last known objects while the server is
    /// down.
    pub fn new(client: kube::Client, journal_dir: Option<PathBuf>, shutdown: CancellationToken) -> Self {
        Self {
            client,
            cache: journal_dir.map(|dir| Cache::unmanaged(dir.clone(), dir)),
            is_cache_managed: false,
            shutdown,
            subscriptions: Arc::default(),
            failures: Arc::default(),
            refusals: Arc::default(),
            undecodable: Arc::default(),
            renewals: LeaseRenewals::default(),
        }
    }

    /// Stores the last known objects in the cache of the process.
    #[must_use]
    pub fn with_cache(self, cache: Cache) -> Self {
        Self {
            cache: Some(cache),
            is_cache_managed: true,
            ..self
        }
    }

    pub(crate) fn managed_cache(&self) -> Option<&Cache> {
        if self.is_cache_managed {
            self.cache.as_ref()
        } else {
            None
        }
    }

    /// The handle through which the node's heartbeat reports its renewals.
    pub fn lease_renewals(&self) -> LeaseRenewals {
        self.renewals.clone()
    }

    /// Reports the kinds that this user may not watch, and undecodable objects, in `health`.
    #[must_use]
    pub fn reporting_to(self, health: &Health) -> Self {
        let refusals = Arc::new(ForbiddenWatches::new(health.clone()));
        let undecodable = Arc::new(undecodable::Registry::new(health.clone()));
        Self {
            refusals,
            undecodable,
            ..self
        }
    }

    /// Returns separate watches without a journal, which report undecodable objects together with these.
    #[must_use]
    pub fn without_journal(&self, shutdown: CancellationToken) -> Self {
        Self {
            undecodable: self.undecodable.clone(),
            ..Self::new(self.client.clone(), None, shutdown)
        }
    }

    /// Returns watches that start and stop on their own, with the journals and reports of these.
    #[must_use]
    pub fn separate(&self, shutdown: CancellationToken) -> Self {
        Self {
            shutdown,
            subscriptions: Arc::default(),
            ..self.clone()
        }
    }

    /// Subscribes to all changes of a kind, from the next [`start`](Self::start). Objects are not kept here,
    /// so a running watch cannot get new subscribers.
    pub fn subscribe<K: Watched>(&self, scope: Scope) -> mpsc::Receiver<Change<K>> {
        let (sender, receiver) = mpsc::channel::<Change<K>>(QUEUE_LENGTH);
        let mut subscriptions = self.subscriptions();
        let subscription = subscriptions
            .entry((TypeId::of::<K>(), scope))
            .or_insert_with(|| Subscription {
                senders: Box::new(Vec::<mpsc::Sender<Change<K>>>::new()),
                start: K::watch,
            });

        if let Some(senders) = subscription
            .senders
            .downcast_mut::<Vec<mpsc::Sender<Change<K>>>>()
        {
            senders.push(sender);
        }
        receiver
    }

    /// Starts the watches for all subscriptions since the last start.
    pub fn start(&self) {
        // A journal belongs to the watch of one type.
        if self.cache.is_none() {
            self.share_pod_watch();
        }

        let subscriptions = std::mem::take(&mut *self.subscriptions());
        for ((_, scope), Subscription { senders, start }) in subscriptions {
            start(senders, scope, self);
        }
    }

    fn subscriptions(&self) -> MutexGuard<'_, HashMap<(TypeId, Scope), Subscription>> {
        self.subscriptions.lock()
    }

    pub(crate) fn watch<K>(&self, senders: Vec<mpsc::Sender<Change<K>>>, scope: &Scope)
    where
        K: Watched + Resource<DynamicType = ()>,
    {
        let journal = journal_path::<K>(scope);
        self.spawn_watch(ApiResource::erase::<K>(&()), &journal, senders, scope);
    }

    /// Starts the watch of a kind without a Rust type, which the scope identifies.
    pub(crate) fn watch_dynamic<K: Watched>(&self, senders: Vec<mpsc::Sender<Change<K>>>, scope: &Scope) {
        if let Some(name) = scope.resource {
            let journal = format!("{}.{}.journal", name.plural, name.group);
            self.spawn_watch(name.into(), &journal, senders, scope);
        }
    }
}

/// The name of the file within the directory of journals.
fn journal_path<K: Resource<DynamicType = ()>>(scope: &Scope) -> String {
    let mut name = K::plural(&()).to_string();
    for part in [&scope.namespace, &scope.labels, &scope.fields] {
        let Some(part) = part else { continue };
        name.push('@');
        name.extend(part.chars().map(file_name_char));
    }
    name + ".journal"
}

fn file_name_char(c: char) -> char {
    if c.is_ascii_alphanumeric() || "-.=".contains(c) {
        c
    } else {
        '_'
    }
}

/// The last known objects of a kind, as the [`Informers`] of a process store them in `journal_dir`. `None` if
/// it never watched them.
pub fn last_known<K>(journal_dir: &Path, scope: &Scope) -> std::io::Result<Option<Vec<K>>>
where
    K: Watched + Resource<DynamicType = ()>,
{
    K::replay(&journal_dir.join(journal_path::<K>(scope)))
}

#[cfg(test)]
mod settling_tests;
#[cfg(test)]
mod tests;
