//! Watches each kind once for all roles of a process, and stores the last known objects on disk.

mod settling;
mod shared_pods;

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use futures::stream::BoxStream;
use kube::api::{ApiResource, GroupVersionKind, ListParams};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub use self::settling::LeaseRenewals;
use self::settling::Settling;
use crate::cache::Cache;
use crate::watch::encoded::{self, Encoded};
use crate::watch::failures::{Failure, Report, Shared, WatchFailures, WatchedKind, until_recovered};
use crate::watch::journal::Journal;
use crate::watch::refusals::ForbiddenWatches;
use crate::watch::undecodable::{self, Skipped};
use crate::{Health, if_any};

/// A watch blocks when a subscriber lags behind by this many changes.
const QUEUE_LENGTH: usize = 1024;
/// Limits the memory for a list: the text of a page is buffered until all of it is decoded.
const PAGE_LENGTH: u32 = 1000;
/// The consequence if MetalLB's kinds without a Rust type are missing.
const NO_BGP: &str = "no BGP: the API does not serve MetalLB's kinds for it, or this user may not list them";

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

/// The senders of a watch that has not started, and the function that starts it.
type Subscription = (Box<dyn Any + Send>, fn(Box<dyn Any + Send>, Scope, &Informers));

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
    /// With a `journal_dir`, roles start with the last known objects while the server is down.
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

    /// Separate watches without a journal, which report undecodable objects together with these.
    #[must_use]
    pub fn without_journal(&self, shutdown: CancellationToken) -> Self {
        Self {
            undecodable: self.undecodable.clone(),
            ..Self::new(self.client.clone(), None, shutdown)
        }
    }

    /// Subscribes to all changes of a kind, from the next [`start`](Self::start). Objects are not kept here,
    /// so a running watch cannot get new subscribers.
    pub fn subscribe<K: Watched>(&self, scope: Scope) -> mpsc::Receiver<Change<K>> {
        let (sender, receiver) = mpsc::channel::<Change<K>>(QUEUE_LENGTH);
        let mut subscriptions = self.subscriptions();
        let (senders, _) = subscriptions
            .entry((TypeId::of::<K>(), scope))
            .or_insert_with(|| (Box::new(Vec::<mpsc::Sender<Change<K>>>::new()), K::watch));
        if let Some(senders) = senders.downcast_mut::<Vec<mpsc::Sender<Change<K>>>>() {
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
        for ((_, scope), (senders, watch)) in subscriptions {
            watch(senders, scope, self);
        }
    }

    fn subscriptions(&self) -> MutexGuard<'_, HashMap<(TypeId, Scope), Subscription>> {
        self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn watch<K>(&self, senders: Vec<mpsc::Sender<Change<K>>>, scope: &Scope)
    where
        K: Watched + Resource<DynamicType = ()>,
    {
        let journal = journal_path::<K>(scope);
        self.follow(ApiResource::erase::<K>(&()), &journal, senders, scope);
    }

    /// Starts the watch of a kind without a Rust type, which the scope identifies.
    pub(crate) fn watch_dynamic<K: Watched>(&self, senders: Vec<mpsc::Sender<Change<K>>>, scope: &Scope) {
        if let Some(name) = scope.resource {
            let journal = format!("{}.{}.journal", name.plural, name.group);
            self.follow(name.into(), &journal, senders, scope);
        }
    }

    fn follow<K: Watched>(
        &self,
        resource: ApiResource,
        journal: &str,
        senders: Vec<mpsc::Sender<Change<K>>>,
        scope: &Scope,
    ) {
        // `Api::namespaced` only exists for namespaced kinds, so a field selector selects the namespace.
        let namespace = scope
            .namespace
            .as_ref()
            .map(|name| format!("metadata.namespace={name}"));
        let fields: Vec<String> = namespace.into_iter().chain(scope.fields.clone()).collect();
        let mut config = watcher::Config::default().page_size(PAGE_LENGTH);
        config.label_selector = scope.labels.clone();
        config.field_selector = (!fields.is_empty()).then(|| fields.join(","));
        let subject = WatchedKind {
            plural: resource.plural.clone(),
            absence: match scope.resource {
                Some(name) if name.group == svcnet_api::metallb::GROUP => Some(NO_BGP),
                _ => K::ABSENCE,
            },
        };
        let task = Task {
            plural: subject.plural.clone(),
            skipped: Skipped::new(subject.plural.clone(), self.undecodable.clone()),
            senders,
            journal: self.cache.as_ref().map(|cache| Journal::new(cache.file(journal))),
            watching: WatchFailures::new(subject, self.failures.clone()),
            settling: Settling::new(self.renewals.clone()),
            known: Delivered::Nothing,
            failures: self.failures.clone(),
            api: Api::all_with(self.client.clone(), &resource),
            one: ListParams {
                label_selector: config.label_selector.clone(),
                field_selector: config.field_selector.clone(),
                ..ListParams::default().limit(1)
            },
            // Single objects may be refused on purpose, such as Secrets of other nodes.
            refusals: scope.fields.is_none().then(|| self.refusals.clone()),
        };
        let shutdown = self.shutdown.clone();
        // Checks for shutdown first, because a server that stops with this process is not a failure.
        crate::task::spawn(async move { shutdown.run_until_cancelled(task.run(config)).await });
    }
}

/// The name of the file within the directory of journals.
fn journal_path<K: Resource<DynamicType = ()>>(scope: &Scope) -> String {
    let mut name = K::plural(&()).to_string();
    let is_kept = |c: char| c.is_ascii_alphanumeric() || "-.=".contains(c);
    for part in [&scope.namespace, &scope.labels, &scope.fields]
        .into_iter()
        .flatten()
    {
        name.push('@');
        name.extend(part.chars().map(|c| if is_kept(c) { c } else { '_' }));
    }
    name + ".journal"
}

/// The last known objects of a kind, as the [`Informers`] of a process store them in `journal_dir`. `None` if
/// it never watched them.
pub fn last_known<K>(journal_dir: &Path, scope: &Scope) -> std::io::Result<Option<Vec<K>>>
where
    K: Watched + Resource<DynamicType = ()>,
{
    K::replay(&journal_dir.join(journal_path::<K>(scope)))
}

struct Task<K> {
    plural: String,
    senders: Vec<mpsc::Sender<Change<K>>>,
    journal: Option<Journal>,
    skipped: Skipped,
    watching: WatchFailures,
    settling: Settling<K>,
    known: Delivered,
    failures: Arc<Shared>,
    api: Api<Encoded>,
    /// Lists one of the watched objects.
    one: ListParams,
    refusals: Option<Arc<ForbiddenWatches>>,
}

/// What the subscribers have received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivered {
    Nothing,
    /// The existing or the last known objects.
    Objects,
    /// An empty list, because the API does not serve the kind.
    NoKind,
}

enum Next<E> {
    Event(E),
    /// The journal needs a new list.
    Relist,
}

/// An object that cannot be decoded.
struct Rejected<K> {
    placeholder: Arc<K>,
    error: String,
}

impl<K: Watched> Task<K> {
    async fn run(mut self, config: watcher::Config) {
        self.replay().await;

        let mut events = encoded::watch(self.api.clone(), config.clone());
        let mut listed = Vec::new();
        while let Some(next) = self.next(&mut events).await {
            let Next::Event(event) = next else {
                events = encoded::watch(self.api.clone(), config.clone());
                // The next refusal stores the empty list again.
                if self.known == Delivered::NoKind {
                    self.known = Delivered::Nothing;
                }
                continue;
            };
            match event {
                Err(error) => {
                    self.failed(Failure::of(&error)).await;
                    continue;
                }
                // The list has not started or is incomplete, so this does not count as success yet.
                Ok(Event::Init) => {
                    listed = Vec::new();
                    continue;
                }
                Ok(Event::InitApply(object)) => {
                    listed.extend(self.decode(&object));
                    continue;
                }
                Ok(Event::InitDone) => self.listed(std::mem::take(&mut listed)).await,
                Ok(Event::Apply(object)) => match self.decode(&object) {
                    Some(Ok(object)) => self.changed(object).await,
                    Some(Err(Rejected { placeholder, error })) => {
                        self.skipped.insert(key(&*placeholder), error)
                    }
                    None => {}
                },
                Ok(Event::Delete(object)) => {
                    if let Some(last) = self.decode(&object) {
                        self.delete(last.unwrap_or_else(|rejected| rejected.placeholder))
                            .await;
                    }
                }
            }
            for report in self.watching.succeeded() {
                self.report(&report);
            }
        }
    }

    /// Waits for the next event, and meanwhile maintains the journal and delivers the held objects that are
    /// due.
    async fn next<E>(&mut self, events: &mut BoxStream<'static, E>) -> Option<Next<E>> {
        loop {
            tokio::select! {
                biased;
                () = if_any(self.settling.deadline().map(tokio::time::sleep_until)) => {}
                () = if_any(self.journal.as_mut().map(Journal::maintain)) => return Some(Next::Relist),
                event = events.next() => return event.map(Next::Event),
            }
            for object in self.settling.release() {
                self.apply(object).await;
            }
        }
    }

    async fn changed(&mut self, object: Arc<K>) {
        if self.settling.hold(&object, self.journal.as_ref()).is_none() {
            self.apply(object).await;
        }
    }

    /// `None` if not even a placeholder decodes, which means that `K` has required fields.
    fn decode(&self, object: &Encoded) -> Option<Result<Arc<K>, Rejected<K>>> {
        let error = match object.decode() {
            Ok(object) => return Some(Ok(trimmed(object))),
            Err(error) => error.to_string(),
        };
        let Some(placeholder) = object.placeholder().map(Arc::new) else {
            tracing::warn!(
                kind = self.plural,
                reason = error,
                "cannot decode an object, skipping it"
            );
            return None;
        };
        Some(Err(Rejected { placeholder, error }))
    }

    /// Delivers a complete list.
    async fn listed(&mut self, items: Vec<Result<Arc<K>, Rejected<K>>>) {
        let (mut objects, mut errors) = (Vec::with_capacity(items.len()), BTreeMap::new());
        let has_last_states = self
            .journal
            .as_ref()
            .is_some_and(|journal| !journal.is_discarded());
        self.settling.relisted();
        for item in items {
            match item {
                Ok(object) => {
                    let kept = self.settling.hold(&object, self.journal.as_ref());
                    objects.push(kept.unwrap_or(object));
                }
                Err(Rejected { placeholder, error }) => {
                    errors.insert(key(&*placeholder), error);
                    if !has_last_states {
                        objects.push(placeholder);
                    }
                }
            }
        }

        if !errors.is_empty()
            && let Some(journal) = &self.journal
        {
            let known = journal.replay::<K>().ok().flatten().into_iter().flatten();
            objects.extend(
                known
                    .filter(|object| errors.contains_key(&key(object)))
                    .map(trimmed),
            );
        }

        self.skipped.replace(errors);
        self.reset(objects).await;
    }

    async fn failed(&mut self, failure: Failure) {
        tracing::debug!(kind = self.plural, ?failure, "watch failed");
        let not_served = failure == Failure::NotServed;
        let forbidden = matches!(failure, Failure::Forbidden(_));
        let refused = not_served || forbidden;
        if let Some(journal) = &self.journal
            && self.known == Delivered::Nothing
            && matches!(failure, Failure::Unreachable(_))
        {
            journal.file().set_awaited(true);
        }
        let next = self.watching.failed(if forbidden && K::MAY_BE_REFUSED {
            Failure::NotServed
        } else {
            failure
        });
        next.reports.iter().for_each(|report| self.report(report));
        if self.failures.should_poll_recovery() {
            let (api, one, failures) = (self.api.clone(), self.one.clone(), self.failures.clone());
            crate::task::spawn(async move {
                if let Some(report) = until_recovered(api, &one, &failures).await {
                    log(&report);
                }
            });
        }
        // Roles that wait for the list can continue without this kind. Known objects stay for a while,
        // because a starting API server serves custom kinds last.
        let is_missing = match self.known {
            Delivered::Nothing => refused,
            Delivered::Objects => not_served && next.lasting,
            Delivered::NoKind => false,
        };
        if is_missing && K::ABSENCE.is_some() {
            self.reset(Vec::new()).await;
            self.known = Delivered::NoKind;
        }
        tokio::time::sleep(next.delay).await;
    }

    fn report(&self, report: &Report) {
        log(report);
        if let Some(refusals) = &self.refusals {
            refusals.take(report);
        }
    }

    async fn replay(&mut self) {
        let Some(journal) = &self.journal else { return };
        match journal.replay::<K>() {
            Ok(None) => {}
            Ok(Some(known)) => {
                tracing::debug!(
                    kind = self.plural,
                    objects = known.len(),
                    "starting with the last known objects"
                );
                self.known = Delivered::Objects;
                self.send(Change::Reset(known.into_iter().map(trimmed).collect()))
                    .await;
            }
            Err(error) => tracing::warn!(kind = self.plural, %error, "cannot use the last known objects"),
        }
    }

    async fn reset(&mut self, objects: Vec<Arc<K>>) {
        // Roles that have no objects yet do not wait for the disk: there is no journal that could be outdated.
        let is_first = std::mem::replace(&mut self.known, Delivered::Objects) == Delivered::Nothing;
        if is_first {
            self.send(Change::Reset(objects.clone())).await;
        }

        if let Some(journal) = &mut self.journal {
            journal.file().set_awaited(false);
            let cache = journal.file().cache().clone();
            if cache.needs_sweep() {
                _ = crate::task::spawn_blocking(move || cache.sweep()).await;
            }
            let decoded = objects
                .iter()
                .filter(|object| !undecodable::is_placeholder(object.meta()));
            journal
                .reset(decoded.map(|object| (key(&**object), object.clone())).collect())
                .await;
        }

        if !is_first {
            self.send(Change::Reset(objects)).await;
        }
    }

    async fn apply(&mut self, object: Arc<K>) {
        let key = key(&*object);
        self.skipped.remove(&key);
        if let Some(journal) = &mut self.journal {
            journal.apply(&key, &*object);
        }
        self.send(Change::Apply(object)).await;
        self.compact().await;
    }

    async fn delete(&mut self, object: Arc<K>) {
        let key = key(&*object);
        self.skipped.remove(&key);
        self.settling.deleted(&key);
        if let Some(journal) = &mut self.journal {
            journal.delete(&key);
        }
        self.send(Change::Delete(object)).await;
        self.compact().await;
    }

    async fn compact(&mut self) {
        if let Some(journal) = &mut self.journal {
            journal.compact().await;
        }
    }

    async fn send(&self, change: Change<K>) {
        for sender in &self.senders {
            // Fails if the role has stopped.
            _ = sender.send(change.clone()).await;
        }
    }
}

fn trimmed<K: Watched>(mut object: K) -> Arc<K> {
    object.trim();
    Arc::new(object)
}

fn key<K: ResourceExt>(object: &K) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

fn log(report: &Report) {
    if report.is_recovery() {
        tracing::info!("{report}");
    } else {
        tracing::warn!("{report}");
    }
}

#[cfg(test)]
mod settling_tests;
#[cfg(test)]
mod tests;
