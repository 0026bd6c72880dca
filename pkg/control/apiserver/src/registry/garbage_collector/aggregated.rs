//! The metadata of the objects that extension API servers store, for garbage collection and quotas.
//! `aggregation::objects` keeps it up to date.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use svcnet_api::ApiError;
use svcnet_api::types::ObjectKey;
use svcnet_sync::Mutex;
use tokio::sync::mpsc;

use super::meta::Meta;
use crate::registry::Registry;

/// The maximum number of queued changes. Further changes wait in the backends' watches.
const QUEUE_MAX: usize = 1024;
/// The characters that are escaped in a segment of a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// An extension API server.
pub(crate) trait Backend: Debug + Send + Sync {
    /// Sends a request as this server, with a timeout. The body of a PATCH is a JSON merge patch.
    fn request<'a>(
        &'a self,
        registry: &'a Registry,
        method: Method,
        path: &'a str,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Value, ApiError>>;
}

/// A resource of an extension API server.
#[derive(Debug)]
pub(crate) struct AggregatedKind {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) plural: String,
    pub(crate) kind: String,
    pub(crate) namespaced: bool,
    pub(crate) backend: Arc<dyn Backend>,
}

#[derive(Debug)]
pub(crate) struct AggregatedObjects {
    /// The collections by `PLURAL.GROUP`.
    collections: Mutex<BTreeMap<String, Collection>>,
    /// True after a start, while the objects of an available backend may be missing.
    is_loading: AtomicBool,
    sender: mpsc::Sender<Change>,
    receiver: Mutex<Option<mpsc::Receiver<Change>>>,
}

#[derive(Debug)]
struct Collection {
    kind: Arc<AggregatedKind>,
    objects: BTreeMap<ObjectKey, Meta>,
}

#[derive(Debug)]
pub(super) enum Change {
    /// All objects of a kind were replaced or removed.
    Listed(Arc<AggregatedKind>),
    Object {
        kind: Arc<AggregatedKind>,
        meta: Meta,
        is_deleted: bool,
    },
    Loaded,
}

impl AggregatedKind {
    /// `PLURAL.GROUP`.
    pub(crate) fn resource(&self) -> String {
        format!("{}.{}", self.plural, self.group)
    }

    /// The path of an object.
    pub(super) fn path(&self, key: &ObjectKey) -> String {
        let mut path = format!("/apis/{}/{}", self.group, self.version);
        if self.namespaced {
            path += &format!("/namespaces/{}", utf8_percent_encode(&key.namespace, ESCAPED));
        }
        format!(
            "{path}/{}/{}",
            self.plural,
            utf8_percent_encode(&key.name, ESCAPED)
        )
    }
}

impl Default for AggregatedObjects {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        Self {
            collections: Mutex::default(),
            is_loading: AtomicBool::new(true),
            sender,
            receiver: Mutex::new(Some(receiver)),
        }
    }
}

impl AggregatedObjects {
    /// Replaces all objects of a kind.
    pub(crate) async fn replace(&self, kind: &Arc<AggregatedKind>, objects: Vec<Meta>) {
        let collection = Collection {
            kind: kind.clone(),
            objects: objects.into_iter().map(|meta| (meta.key.clone(), meta)).collect(),
        };
        self.collections.lock().insert(kind.resource(), collection);
        self.notify(Change::Listed(kind.clone())).await;
    }

    /// Applies an `ADDED` or `MODIFIED` event of a watch.
    pub(crate) async fn upsert(&self, kind: &Arc<AggregatedKind>, meta: Meta) {
        if let Some(collection) = self.collections.lock().get_mut(&kind.resource()) {
            collection.objects.insert(meta.key.clone(), meta.clone());
        }

        let kind = kind.clone();
        self.notify(Change::Object {
            kind,
            meta,
            is_deleted: false,
        })
        .await;
    }

    /// Applies a `DELETED` event of a watch.
    pub(crate) async fn delete(&self, kind: &Arc<AggregatedKind>, meta: Meta) {
        if let Some(collection) = self.collections.lock().get_mut(&kind.resource()) {
            collection.objects.remove(&meta.key);
        }

        let kind = kind.clone();
        self.notify(Change::Object {
            kind,
            meta,
            is_deleted: true,
        })
        .await;
    }

    /// Forgets a kind that is no longer served.
    pub(crate) async fn remove(&self, kind: &Arc<AggregatedKind>) {
        self.collections.lock().remove(&kind.resource());
        self.notify(Change::Listed(kind.clone())).await;
    }

    pub(crate) fn is_listed(&self, kind: &AggregatedKind) -> bool {
        self.collections.lock().contains_key(&kind.resource())
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Acquire)
    }

    pub(crate) async fn finish_loading(&self) {
        self.is_loading.store(false, Ordering::Release);
        self.notify(Change::Loaded).await;
    }

    /// The number of objects of `PLURAL.GROUP` in a namespace, if that is an aggregated resource.
    pub(crate) fn count(&self, resource: &str, namespace: &str) -> Option<usize> {
        let count = self
            .collections
            .lock()
            .get(resource)?
            .objects
            .range(ObjectKey::new(namespace, "")..)
            .take_while(|(key, _)| key.namespace == namespace)
            .count();
        Some(count)
    }

    /// Takes the receiver of changes. Returns `None` after the first call.
    pub(super) fn take_changes(&self) -> Option<mpsc::Receiver<Change>> {
        self.receiver.lock().take()
    }

    pub(super) fn kind(&self, group: &str, name: &str) -> Option<Arc<AggregatedKind>> {
        self.collections
            .lock()
            .values()
            .map(|collection| &collection.kind)
            .find(|kind| kind.group == group && kind.kind == name)
            .cloned()
    }

    pub(super) fn get(&self, kind: &AggregatedKind, key: &ObjectKey) -> Option<Meta> {
        self.collections
            .lock()
            .get(&kind.resource())?
            .objects
            .get(key)
            .cloned()
    }

    pub(super) fn all(&self, kind: &AggregatedKind) -> Vec<Meta> {
        match self.collections.lock().get(&kind.resource()) {
            Some(collection) => collection.objects.values().cloned().collect(),
            None => Vec::new(),
        }
    }

    async fn notify(&self, change: Change) {
        // The garbage collector stops only at shutdown.
        _ = self.sender.send(change).await;
    }
}
