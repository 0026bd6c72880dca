//! Garbage collection by `metadata.ownerReferences`, as in kube-controller-manager: dependents are deleted
//! after their owners.
//!
//! An index of owners and dependents follows the store's watches. An object whose owners are all gone is
//! deleted; if some remain, it loses the references to the others. Owners of kinds that svcnet does not serve
//! count as present. A deletion's `propagationPolicy` becomes a finalizer: `foregroundDeletion` holds an
//! owner until the dependents that block it are gone, `orphan` until no object names it any more. A dependent
//! that itself waits for the owner does not block it, so a cycle of owners is deleted too. Failed operations
//! are retried with back-off.

mod index;
mod queue;

use std::sync::Arc;

use serde_json::{Value, json};
use svcnet_api::registry::stored_kinds;
use svcnet_api::{ApiError, FieldError, FieldPath, Kind, Reason};
use svcnet_store::{Collection, Entry, Event, Range, WatchError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::index::{Id, Index, Meta, Owner};
use self::queue::Queue;
use super::delete::DeleteOptions;
use super::{Registry, WriteRequest, place};
use crate::object;

/// metav1.FinalizerDeleteDependents.
const FOREGROUND: &str = "foregroundDeletion";
/// metav1.FinalizerOrphanDependents.
const ORPHAN: &str = "orphan";
/// Queued changes. More wait in the store's history.
const QUEUE_MAX: usize = 1024;

/// What a deletion does to the object's dependents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Propagation {
    #[default]
    Background,
    Foreground,
    Orphan,
}

impl Propagation {
    /// Reads the policy out of `metav1.DeleteOptions`.
    pub(crate) fn of(options: &Value) -> Result<Self, ApiError> {
        let orphans = options["orphanDependents"].as_bool();
        let policy = options["propagationPolicy"].as_str();
        match (policy, orphans) {
            (Some(policy), Some(_)) => {
                let detail = "orphanDependents and deletionPropagation cannot be both set";
                let error = FieldError::invalid(FieldPath::new("propagationPolicy"), policy, detail);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
            (None, Some(true)) | (Some("Orphan"), _) => Ok(Self::Orphan),
            (None, _) | (Some("Background"), _) => Ok(Self::Background),
            (Some("Foreground"), _) => Ok(Self::Foreground),
            (Some(other), _) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                let path = FieldPath::new("propagationPolicy");
                let error = FieldError::not_supported(path, other, &supported);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
        }
    }

    /// Adds the policy's finalizer to an object that is about to be deleted.
    pub(crate) fn mark(self, object: &mut Value) {
        let finalizer = match self {
            Self::Background => return,
            Self::Foreground => FOREGROUND,
            Self::Orphan => ORPHAN,
        };
        let list = &mut object["metadata"]["finalizers"];
        match list.as_array_mut() {
            Some(list) if list.iter().any(|f| f == finalizer) => {}
            Some(list) => list.push(finalizer.into()),
            None => *list = json!([finalizer]),
        }
    }
}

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
    let mut followers = tokio::task::JoinSet::new();
    let shared = registry.shared_collections.iter().copied().map(Source::Shared);
    for source in stored_kinds().map(Source::BuiltIn).chain(shared) {
        followers.spawn(follow(registry.clone(), source, sender.clone()));
    }
    drop(sender);

    let mut collector = Collector {
        registry,
        index: Index::default(),
        queue: Queue::default(),
        unlisted: followers.len(),
    };
    while !shutdown.is_cancelled() {
        // Updates come first, so that checks see a recent index, and many changes of one object cause one
        // check.
        for _ in 0..updates.len() {
            if let Ok(update) = updates.try_recv() {
                collector.update(update);
            }
        }
        if let Some(id) = collector.queue.pop(Instant::now()) {
            collector.check(&id).await;
            // A check that writes nothing does not yield.
            tokio::task::consume_budget().await;
            continue;
        }

        tokio::select! {
            update = updates.recv() => match update {
                Some(update) => collector.update(update),
                None => return,
            },
            () = svcnet_runtime::if_any(collector.queue.next_retry().map(sleep_until)) => {}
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
}

impl Collector {
    fn update(&mut self, update: Update) {
        let touched = match update {
            Update::All(source, entries) => {
                let (registry, collection) = (&self.registry, source.collection(&self.registry));
                let objects = entries.iter().filter_map(|(path, entry)| {
                    Some((source.kind(registry, path)?, Meta::parse(&entry.value)?))
                });
                self.index
                    .replace(|kind| registry.collection(kind) == collection, objects);
                self.unlisted = self.unlisted.saturating_sub(1);
                if self.unlisted > 0 {
                    return;
                }
                self.index.ids()
            }
            Update::Change(source, event) => match source.kind(&self.registry, &event.path) {
                Some(kind) => self.index.change(kind, &event),
                None => return,
            },
        };

        if self.unlisted == 0 {
            touched.into_iter().for_each(|id| self.queue.push(id));
        }
    }

    fn meta(&self, id: &Id) -> Option<Meta> {
        let entry = self.registry.get(id.kind, &id.key.namespace, &id.key.name)?;
        Meta::parse(&entry.value)
    }

    /// Performs the pending actions for an object, and schedules a retry if they fail.
    async fn check(&mut self, id: &Id) {
        let done = match self.meta(id) {
            None => Ok(()),
            Some(meta) if meta.is_held_by(ORPHAN) => self.orphan(id, &meta).await,
            Some(meta) if meta.is_held_by(FOREGROUND) => self.foreground(id, &meta).await,
            Some(meta) => self.dependent(id, &meta).await,
        };

        let (kind, namespace, name) = (id.kind.kind, &id.key.namespace, &id.key.name);
        match done {
            // A conflict means that the object has changed, which queues it again.
            Err(error) if !matches!(error.reason, Reason::NotFound | Reason::Conflict) => {
                if self.queue.retry(id, Instant::now()) {
                    tracing::warn!(
                        object.kind = kind, object.ns = namespace, object.name = name, reason = %error,
                        "garbage collection of an object failed; retrying with back-off"
                    );
                }
            }
            _ => {
                if self.queue.cancel_retry(id).is_some() {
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

    /// Deletes an object whose owners are all gone or being deleted, or removes the references to those that
    /// are.
    async fn dependent(&self, id: &Id, meta: &Meta) -> Result<(), ApiError> {
        if meta.owners.is_empty() || meta.terminating {
            return Ok(());
        }
        let owners = meta.owners.iter().map(|owner| {
            let state = index::owner(&self.registry, id, owner);
            (owner.uid.as_str(), state)
        });
        let (present, leaving): (Vec<_>, Vec<_>) = owners.partition(|(_, state)| *state == Owner::Present);
        if leaving.is_empty() {
            return Ok(());
        }
        if !present.is_empty() {
            let is_gone = |uid: &str| leaving.iter().any(|(gone, _)| *gone == uid);
            return self.remove_references(id, is_gone).await;
        }

        let foreground = leaving.iter().any(|(_, state)| *state == Owner::Terminating)
            && self.index.dependents(&meta.uid).next().is_some();
        let options = DeleteOptions {
            propagation: if foreground {
                Propagation::Foreground
            } else {
                Propagation::Background
            },
            uid: meta.uid.clone(),
            // The object may have been orphaned or adopted since it was read.
            revision: meta.revision.clone(),
            ..DeleteOptions::default()
        };
        tracing::debug!(
            object.kind = id.kind.kind,
            object.ns = id.key.namespace,
            object.name = id.key.name,
            "deleting a dependent object"
        );
        let deleted = self.registry.delete(self.request(id, "delete"), &options).await;
        deleted.map(|_| ())
    }

    /// Releases an owner in foreground deletion once no dependent blocks it. The index has queued the
    /// dependents themselves.
    async fn foreground(&self, id: &Id, meta: &Meta) -> Result<(), ApiError> {
        let waiting = self.index.waiting_for(&meta.uid);
        let is_blocked = self
            .index
            .dependents(&meta.uid)
            .filter_map(|id| self.meta(id))
            .any(|dependent| {
                dependent.blocked_owners().any(|uid| uid == meta.uid)
                    && !waiting.contains(dependent.uid.as_str())
            });
        if is_blocked {
            return Ok(());
        }
        self.remove_finalizer(id, FOREGROUND).await
    }

    /// Removes all references to an owner, and then releases the owner.
    async fn orphan(&self, id: &Id, meta: &Meta) -> Result<(), ApiError> {
        let mut failure = None;
        for dependent in self.index.dependents(&meta.uid) {
            let removed = self.remove_references(dependent, |uid| uid == meta.uid).await;
            failure = failure.or(removed.err().filter(|error| error.reason != Reason::NotFound));
        }

        match failure {
            Some(error) => Err(error),
            None => self.remove_finalizer(id, ORPHAN).await,
        }
    }

    async fn remove_references(&self, id: &Id, is_gone: impl Fn(&str) -> bool) -> Result<(), ApiError> {
        let change = |old: &Value| {
            let mut new = old.clone();
            if let Some(owners) = new["metadata"]["ownerReferences"].as_array_mut() {
                owners.retain(|o| !o.get("uid").and_then(Value::as_str).is_some_and(&is_gone));
                if owners.is_empty() {
                    object::metadata(&mut new).remove("ownerReferences");
                }
            }
            Ok(new)
        };
        self.patch(id, change).await
    }

    async fn remove_finalizer(&self, id: &Id, finalizer: &str) -> Result<(), ApiError> {
        let change = |old: &Value| {
            let mut new = old.clone();
            if let Some(list) = new["metadata"]["finalizers"].as_array_mut() {
                list.retain(|f| f != finalizer);
            }
            Ok(new)
        };
        self.patch(id, change).await
    }

    async fn patch(
        &self,
        id: &Id,
        change: impl Fn(&Value) -> Result<Value, ApiError>,
    ) -> Result<(), ApiError> {
        let patched = self.registry.modify(self.request(id, "patch"), change).await;
        patched.map(|_| ())
    }

    fn request(&self, id: &Id, verb: &'static str) -> WriteRequest {
        // The storage version of a custom kind may have changed since the object was indexed.
        let custom = id
            .kind
            .defined
            .and_then(|_| self.registry.catalog.last_stored(&id.kind.resource()));
        WriteRequest::internal(verb, custom.unwrap_or(id.kind), &id.key.namespace, &id.key.name)
    }
}
