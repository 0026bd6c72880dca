//! Garbage collection by `metadata.ownerReferences`, as in kube-controller-manager: dependents are deleted
//! after their owners.
//!
//! An index of owners and dependents follows the watches of the store and of extension API servers. An object
//! whose owners are all gone is deleted; if some remain, it loses the references to the others. Owners of
//! kinds that are not served count as present. A deletion's `propagationPolicy` becomes a finalizer:
//! `foregroundDeletion` holds an owner until the dependents that block it are gone, `orphan` until no object
//! refers to it any more. A dependent that itself waits for the owner does not block it, so a cycle of owners
//! is deleted too. Failed operations are retried with back-off.
//!
//! Each resource has one operation in flight, so a webhook or backend that hangs delays no other resource.

mod aggregated;
mod apply;
mod index;
mod meta;
mod plan;
mod propagation;
mod queue;

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use svcnet_api::registry::stored_kinds;
use svcnet_api::types::ObjectKey;
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_store::{Collection, Entry, Event, Range, WatchError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::aggregated::Change;
pub(crate) use self::aggregated::{AggregatedKind, AggregatedObjects, Backend};
use self::index::{Id, Index, Resource};
pub(crate) use self::meta::Meta;
pub(crate) use self::propagation::Propagation;
use self::queue::Queue;
use super::{Registry, place};

/// The maximum number of queued changes. Further changes wait in the store's history.
const QUEUE_MAX: usize = 1024;

/// A collection of the store.
#[derive(Clone, Copy)]
enum Source {
    BuiltIn(&'static Kind),
    /// A collection that custom kinds share.
    Shared(Collection),
}

/// An update of the index.
enum Update {
    /// All objects of a collection, by path.
    All(Source, Vec<(Arc<str>, Entry)>),
    Change(Source, Arc<Event>),
}

impl Source {
    fn collection(self, registry: &Registry) -> Collection {
        match self {
            Self::BuiltIn(kind) => registry.collection(kind),
            Self::Shared(collection) => collection,
        }
    }

    /// The kind of the object at a path.
    fn kind(self, registry: &Registry, path: &str) -> Option<&'static Kind> {
        match self {
            Self::BuiltIn(kind) => Some(kind),
            Self::Shared(_) => registry.catalog.last_stored(place::resource_of(path)),
        }
    }
}

/// Runs the garbage collector until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let (sender, mut updates) = mpsc::channel(QUEUE_MAX);
    let mut watchers = tokio::task::JoinSet::new();
    let shared = registry.shared_collections.iter().copied().map(Source::Shared);
    for source in stored_kinds().map(Source::BuiltIn).chain(shared) {
        watchers.spawn(follow(registry.clone(), source, sender.clone()));
    }
    drop(sender);

    let Some(mut changes) = registry.aggregated.take_changes() else {
        return;
    };

    let mut collector = Collector {
        registry,
        index: Index::default(),
        queue: Queue::default(),
        unlisted: watchers.len(),
        active: FuturesUnordered::new(),
        waiting: HashMap::new(),
    };

    while !shutdown.is_cancelled() {
        // Updates come first, so that checks see a recent index, and many changes of one object cause one
        // check.
        for _ in 0..updates.len() {
            if let Ok(update) = updates.try_recv() {
                collector.update(update);
            }
        }

        for _ in 0..changes.len() {
            if let Ok(change) = changes.try_recv() {
                collector.update_aggregated(change);
            }
        }

        let next = collector.queue.pop(Instant::now());
        let has_work = next.is_some();
        if let Some(id) = next {
            collector.check(id);
        }

        tokio::select! {
            biased;
            // An operation may hold the lock of its object, so all of them are polled between checks.
            Some(completion) = collector.active.next() => collector.complete(completion),
            () = tokio::task::consume_budget(), if has_work => {}
            update = updates.recv() => match update {
                Some(update) => collector.update(update),
                None => return,
            },
            Some(change) = changes.recv() => collector.update_aggregated(change),
            () = svcnet_runtime::await_or_pending(collector.queue.next_retry().map(sleep_until)) => {}
            () = shutdown.cancelled() => {}
        }
    }
}

async fn follow(registry: Arc<Registry>, source: Source, sender: mpsc::Sender<Update>) {
    let collection = source.collection(&registry);
    while let Ok(snapshot) = registry.store.list(collection, &Range::default(), None) {
        if sender.send(Update::All(source, snapshot.entries)).await.is_err() {
            return;
        }

        let Ok(mut changes) = registry.store.watch(collection, snapshot.revision) else {
            continue;
        };

        loop {
            match changes.next().await {
                Ok(pending) => {
                    for event in pending.events {
                        if sender.send(Update::Change(source, event)).await.is_err() {
                            return;
                        }
                    }
                }
                Err(WatchError::Compacted(_)) => break,
                Err(WatchError::Closed) => return,
            }
        }
    }
}

struct Collector {
    registry: Arc<Registry>,
    index: Index,
    queue: Queue,
    /// Number of collections that are not listed yet. Nothing is checked before, because the index would lack
    /// dependents.
    unlisted: usize,
    active: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// For each resource with an operation in flight, the objects that wait for it.
    waiting: HashMap<String, Queue>,
}

/// The result of an operation.
struct Completion {
    /// The key in [`Collector::waiting`].
    resource: String,
    id: Id,
    result: Result<(), ApiError>,
}

impl Collector {
    fn update(&mut self, update: Update) {
        let registry = &self.registry;
        let affected = match update {
            Update::All(source, entries) => {
                let collection = source.collection(registry);
                let objects = entries.iter().filter_map(|(path, entry)| {
                    let kind = source.kind(registry, path)?;
                    let meta = Meta::parse(&entry.value)?;
                    Some((Resource::Stored(kind), meta))
                });
                self.index.replace(
                    |resource| match resource {
                        Resource::Stored(kind) => registry.collection(kind) == collection,
                        Resource::Aggregated(_) => false,
                    },
                    objects,
                );

                self.unlisted = self.unlisted.saturating_sub(1);
                if self.unlisted > 0 {
                    return;
                }
                self.index.ids()
            }
            Update::Change(source, event) => {
                let Some(kind) = source.kind(registry, &event.path) else {
                    return;
                };
                let Some(meta) = Meta::parse(&event.value) else {
                    return;
                };
                self.index.change(Resource::Stored(kind), &meta, event.deleted)
            }
        };

        self.enqueue(affected);
    }

    fn update_aggregated(&mut self, change: Change) {
        let affected = match change {
            Change::Listed(kind) => {
                let name = kind.resource();
                let objects = self.registry.aggregated.all(&kind).into_iter();
                self.index.replace(
                    |resource| matches!(resource, Resource::Aggregated(other) if other.resource() == name),
                    objects.map(|meta| (Resource::Aggregated(kind.clone()), meta)),
                );
                self.index.ids()
            }
            Change::Object {
                kind,
                meta,
                is_deleted,
            } => self.index.change(Resource::Aggregated(kind), &meta, is_deleted),
            Change::Loaded => self.index.ids(),
        };

        self.enqueue(affected);
    }

    fn enqueue(&mut self, ids: Vec<Id>) {
        if self.unlisted > 0 {
            return;
        }

        for id in ids {
            self.queue.push(id);
        }
    }

    /// Starts the operation that an object needs, or queues the object behind the operation in flight.
    fn check(&mut self, id: Id) {
        let Some(plan) = plan::plan(&self.registry, &self.index, &id) else {
            return self.record_result(&id, Ok(()));
        };

        // The backend of an owner must not delay the resource of its dependents.
        let resource = match plan.missing.first() {
            Some(owner) => format!("{} of {}", id.resource.name(), owner.kind.resource()),
            None => id.resource.name(),
        };

        if let Some(waiting) = self.waiting.get_mut(&resource) {
            return waiting.push(id);
        }

        self.waiting.insert(resource.clone(), Queue::default());
        let registry = self.registry.clone();
        self.active.push(Box::pin(async move {
            let result = apply::apply(&registry, &id, &plan).await;
            Completion { resource, id, result }
        }));
    }

    /// Records the result of an operation, and starts the next one of its resource.
    fn complete(&mut self, completion: Completion) {
        self.record_result(&completion.id, completion.result);

        let mut waiting = self.waiting.remove(&completion.resource).unwrap_or_default();
        while let Some(id) = waiting.pop(Instant::now()) {
            self.check(id);
            if let Some(empty) = self.waiting.get_mut(&completion.resource) {
                *empty = waiting;
                return;
            }
        }
    }

    /// Schedules a retry after a failure.
    fn record_result(&mut self, id: &Id, result: Result<(), ApiError>) {
        let kind = id.resource.kind();
        let ObjectKey { namespace, name } = &*id.key;
        match result {
            // A conflict means that the object has changed, which queues it again.
            Err(error) if !matches!(error.reason, Reason::NotFound | Reason::Conflict) => {
                let is_first_failure = self.queue.retry(id, Instant::now());
                if is_first_failure {
                    tracing::warn!(
                        object.kind = kind, object.ns = namespace, object.name = name, reason = %error,
                        "garbage collection of an object failed; retrying with back-off"
                    );
                }
            }

            _ => {
                let was_failing = self.queue.cancel_retry(id).is_some();
                if was_failing {
                    tracing::info!(
                        object.kind = kind,
                        object.ns = namespace,
                        object.name = name,
                        "garbage collection of an object recovered"
                    );
                }
            }
        }
    }
}
