//! Watches the Secrets and ConfigMaps that Ingresses refer to. A node may not read other Secrets, and needs
//! no other ConfigMaps, so each object has its own watch. The objects are cached as secrets, so that an agent
//! can start while the server is down.
//!
//! An object is *missing* if the server has reported that, *forbidden* if this node may not read it, and
//! *unknown* until the server has responded. The view lacks all three, but only a missing object is missing
//! on the other nodes too.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1 as core;
use kube::Api;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::CAUSE_SECRET_NOT_REFERENCED;
use svcnet_runtime::cache::{Cache, CacheFile, SecretKind};
use svcnet_runtime::ops::shrink::Shrink as _;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

use crate::relation::Edit;
use crate::routing::finding::{Effect, Finding};
use crate::view::{self, View};

const QUEUE_LENGTH: usize = 64;
const CACHED_KINDS: [SecretKind; 2] = [SecretKind::IngressSecret, SecretKind::IngressConfigMap];

/// Limits concurrent cache writes: all objects arrive at once when a process starts, and each write takes a
/// thread.
static WRITES: Semaphore = Semaphore::const_new(4);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ObjectName {
    Secret(ObjectKey),
    ConfigMap(ObjectKey),
}

/// A state of an object; `None` while it does not exist.
type ObjectState = (ObjectName, Result<Option<DynamicObject>, Unavailable>);

/// Why this node does not have the state of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unavailable {
    /// The first request has not completed yet.
    Pending,
    /// The server is unreachable or fails, and there is no stored copy.
    Unknown,
    /// This node may not read this object.
    Forbidden,
    /// This node may not read this Secret, and probably no other Secret either (`--ingress-nodes`).
    NodeExcluded,
    /// The ConfigMap has fields of the wrong type.
    Undecodable,
}

pub(crate) struct ReferencedObjects {
    client: kube::Client,
    cache: Option<Cache>,
    sender: mpsc::Sender<ObjectState>,
    receiver: mpsc::Receiver<ObjectState>,
    /// The objects that each Ingress needs. Those of Gateways and of the controller have the key `None`.
    references: BTreeMap<Option<ObjectKey>, Vec<ObjectName>>,
    reference_counts: BTreeMap<ObjectName, usize>,
    watches: HashMap<ObjectName, AbortOnDropHandle<()>>,
    unavailable: HashMap<ObjectName, Unavailable>,
    /// The objects that were needed at startup and have been unknown since. `None` before the first
    /// [`Self::watch`].
    unknown_since_start: Option<HashSet<ObjectName>>,
}

impl ReferencedObjects {
    pub(crate) fn new(client: kube::Client, cache: Option<Cache>) -> Self {
        if let Some(cache) = &cache {
            for kind in CACHED_KINDS {
                cache.keep_secrets(kind);
            }
        }

        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        Self {
            client,
            cache,
            sender,
            receiver,
            references: BTreeMap::new(),
            reference_counts: BTreeMap::new(),
            watches: HashMap::new(),
            unavailable: HashMap::new(),
            unknown_since_start: None,
        }
    }

    /// Watches exactly the objects that a view needs, and removes all others from the view.
    pub(crate) fn watch(&mut self, view: &mut View) {
        let current = view.ingresses.iter().map(|(key, _)| key);
        let ingresses = current.chain(self.references.keys().flatten()).cloned().collect();
        self.update(view, &ingresses);
    }

    /// Like [`Self::watch`], if no other Ingresses than these have changed.
    pub(crate) fn update(&mut self, view: &mut View, ingresses: &BTreeSet<ObjectKey>) {
        let (needed, unneeded): (HashSet<_>, HashSet<_>) = self
            .count_references(view, ingresses)
            .into_iter()
            .partition(|name| self.reference_counts.contains_key(name));

        for name in &needed {
            if !self.watches.contains_key(name) {
                let file = self.cache.as_ref().map(|cache| name.file(cache));
                let watch = watch_object(self.client.clone(), name.clone(), file, self.sender.clone());
                self.watches.insert(
                    name.clone(),
                    AbortOnDropHandle::new(svcnet_runtime::task::spawn(watch)),
                );
                self.unavailable.insert(name.clone(), Unavailable::Pending);
            }
        }

        if let Some(cache) = &self.cache {
            for kind in CACHED_KINDS {
                cache.sweep_secrets(kind);
            }
        }

        let unknown = self.unknown_since_start.get_or_insert(needed);
        for name in unneeded {
            self.watches.remove(&name);
            self.unavailable.remove(&name);
            unknown.remove(&name);
            if let Some(cache) = &self.cache
                && name.is_valid()
            {
                name.file(cache).remove();
            }

            match name {
                ObjectName::Secret(key) => {
                    view.secrets.set(key, None);
                }
                ObjectName::ConfigMap(key) => {
                    view.config_maps.set(key, None);
                }
            }
        }

        unknown.shrink_if_sparse();
        self.watches.shrink_if_sparse();
        self.unavailable.shrink_if_sparse();
    }

    /// Returns the objects that got their first reference, or lost their last one.
    fn count_references(&mut self, view: &View, ingresses: &BTreeSet<ObjectKey>) -> Vec<ObjectName> {
        let mut changed = Vec::new();
        for owner in ingresses.iter().cloned().map(Some).chain([None]) {
            let new = references(view, owner.as_ref());
            let old = self.references.remove(&owner).unwrap_or_default();
            for (edit, names) in [(Edit::Add, &new), (Edit::Remove, &old)] {
                for name in names {
                    if edit.count(&mut self.reference_counts, name.clone()) {
                        changed.push(name.clone());
                    }
                }
            }

            if !new.is_empty() {
                self.references.insert(owner, new);
            }
        }
        changed
    }

    /// An object whose first request has not completed yet.
    pub(crate) fn first_pending(&self) -> Option<&ObjectName> {
        self.unavailable
            .iter()
            .find(|(_, reason)| **reason == Unavailable::Pending)
            .map(|(name, _)| name)
    }

    /// The objects for which the server has not responded yet.
    pub(crate) fn unknown(&self) -> impl Iterator<Item = &ObjectName> {
        self.unavailable
            .iter()
            .filter(|(_, reason)| matches!(reason, Unavailable::Pending | Unavailable::Unknown))
            .map(|(name, _)| name)
    }

    /// An object that running nodes have, and this one has lacked since it started. Objects that are referred
    /// to later do not count: if the server fails at that moment, all nodes lack them, and must keep serving
    /// the other hosts.
    pub(crate) fn unknown_since_start(&self) -> Option<&ObjectName> {
        self.unknown_since_start.iter().flatten().min()
    }

    /// Whether the server withholds the Secrets of Ingresses from this node (`--ingress-nodes`).
    pub(crate) fn is_node_excluded(&self) -> bool {
        self.unavailable
            .values()
            .any(|reason| *reason == Unavailable::NodeExcluded)
    }

    /// The Secrets that may exist, although the view lacks them.
    pub(crate) fn unavailable_secrets(&self) -> impl Iterator<Item = &ObjectKey> {
        self.unavailable.keys().filter_map(|name| match name {
            ObjectName::Secret(key) => Some(key),
            ObjectName::ConfigMap(_) => None,
        })
    }

    /// The Secrets that this node may not read, although it is not excluded.
    pub(crate) fn forbidden_secrets(&self) -> impl Iterator<Item = &ObjectKey> {
        self.unavailable.iter().filter_map(|entry| match entry {
            (ObjectName::Secret(key), Unavailable::Forbidden) => Some(key),
            _ => None,
        })
    }

    /// Closes the paths of all Ingresses while the ConfigMap of `proxy-set-headers` may exist but cannot be
    /// read, because clients could supply its headers. As in ingress-nginx, a missing one sets no headers.
    /// Other references to credentials, CAs and request headers close their paths in both cases.
    pub(crate) fn close_for_unknown_headers(&self, view: &mut View) {
        const OPTION: &str = "proxy-set-headers";

        let refused = &mut view.defaults.restrictions.refused;
        refused.retain(|finding| finding.name != OPTION);
        let Some(key) = &view.defaults.headers.request_from else {
            return;
        };

        let reason = match self.unavailable.get(&ObjectName::ConfigMap(key.clone())) {
            None => return,
            Some(Unavailable::Pending | Unavailable::Unknown) => "the API server has not sent it yet",
            Some(Unavailable::Forbidden | Unavailable::NodeExcluded) => {
                "this node may not read it: move it to the namespace ingress-nginx"
            }
            Some(Unavailable::Undecodable) => "it cannot be decoded: create it again",
        };
        refused.push(Finding {
            name: OPTION.to_string(),
            effect: Effect::refused(format!("ConfigMap {key}: {reason}"), true),
        });
    }

    pub(crate) fn is_watched(&self, name: &ObjectName) -> bool {
        self.watches.contains_key(name)
    }

    pub(crate) fn is_unavailable(&self, name: &ObjectName) -> bool {
        self.unavailable.contains_key(name)
    }

    /// Waits for the next state of an object. Cancel-safe.
    pub(crate) async fn next(&mut self) -> (ObjectName, Option<DynamicObject>) {
        loop {
            let Some((name, state)) = self.receiver.recv().await else {
                // `self` holds a sender.
                return std::future::pending().await;
            };
            // The queue may hold a state from a watch that has been stopped since.
            if self.watches.contains_key(&name) {
                let state = state.and_then(|object| name.check(object));
                self.record(&name, state.as_ref().err().copied());
                return (name, state.unwrap_or_default());
            }
        }
    }

    fn record(&mut self, name: &ObjectName, unavailable: Option<Unavailable>) {
        if let Some(unknown) = &mut self.unknown_since_start
            && unavailable != Some(Unavailable::Unknown)
        {
            unknown.remove(name);
        }

        let Some(reason) = unavailable else {
            self.unavailable.remove(name);
            return;
        };
        self.unavailable.insert(name.clone(), reason);
        if matches!(name, ObjectName::Secret(_)) && reason != Unavailable::Unknown {
            tracing::warn!(object.name = %name, "this node may not read a Secret of an Ingress or Gateway, \
                and does not serve the hosts that need it");
        }
    }
}

impl ObjectName {
    fn key(&self) -> &ObjectKey {
        match self {
            Self::Secret(key) | Self::ConfigMap(key) => key,
        }
    }

    fn resource(&self) -> ApiResource {
        match self {
            Self::Secret(_) => ApiResource::erase::<core::Secret>(&()),
            Self::ConfigMap(_) => ApiResource::erase::<core::ConfigMap>(&()),
        }
    }

    /// Whether this is a valid object name. References in annotations and Gateways may be any text.
    fn is_valid(&self) -> bool {
        let ObjectKey { namespace, name } = self.key();
        is_valid_name(namespace) && is_valid_name(name)
    }

    fn file(&self, cache: &Cache) -> CacheFile {
        let kind = match self {
            Self::Secret(_) => SecretKind::IngressSecret,
            Self::ConfigMap(_) => SecretKind::IngressConfigMap,
        };
        let ObjectKey { namespace, name } = self.key();
        cache.secret_file(kind, namespace, name)
    }

    fn check(&self, object: Option<DynamicObject>) -> Result<Option<DynamicObject>, Unavailable> {
        match (self, &object) {
            (Self::ConfigMap(_), Some(map)) if map.clone().try_parse::<core::ConfigMap>().is_err() => {
                Err(Unavailable::Undecodable)
            }
            _ => Ok(object),
        }
    }

    /// Applies a state of the object to the view, in which an unreadable object looks like a missing one.
    pub(crate) fn apply_to(self, view: &mut View, object: Option<DynamicObject>) {
        match self {
            Self::Secret(key) => {
                let secret = object.and_then(|object| object.try_parse().ok());
                view.secrets.set(key, secret.as_ref().map(view::Secret::of));
            }
            Self::ConfigMap(key) => {
                let map = object.and_then(|object| object.try_parse::<core::ConfigMap>().ok());
                let data = map.map(|map| map.data.unwrap_or_default());
                view.config_maps.set(key, Some(data));
            }
        }
    }
}

/// The objects that an Ingress needs, or with `None` those that are needed whatever the Ingresses are.
fn references(view: &View, ingress: Option<&ObjectKey>) -> Vec<ObjectName> {
    let Some(key) = ingress else {
        let secrets = view.shared_secrets().map(ObjectName::Secret);
        return secrets
            .chain(view.shared_config_maps().map(ObjectName::ConfigMap))
            .collect();
    };

    match view.ingresses.get(key) {
        Some(ingress) if view.serves_anywhere(&ingress.class) => ingress
            .secrets()
            .map(|name| ObjectName::Secret(ObjectKey::new(&key.namespace, name)))
            .chain(ingress.config_maps().cloned().map(ObjectName::ConfigMap))
            .collect(),
        _ => Vec::new(),
    }
}

fn is_valid_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric)
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(key) => write!(f, "the Secret {key}"),
            Self::ConfigMap(key) => write!(f, "the ConfigMap {key}"),
        }
    }
}

/// Sends each state of an object.
async fn watch_object(
    client: kube::Client,
    name: ObjectName,
    file: Option<CacheFile>,
    sender: mpsc::Sender<ObjectState>,
) {
    if !name.is_valid() {
        _ = sender.send((name, Ok(None))).await;
        return;
    }

    let cached: Option<Option<DynamicObject>> = file.as_ref().and_then(|file| {
        let json = file.read()?;
        serde_json::from_slice(&json).ok()
    });
    let mut unavailable = if cached.is_some() {
        None
    } else {
        Some(Unavailable::Pending)
    };
    if let Some(cached) = cached
        && sender.send((name.clone(), Ok(cached))).await.is_err()
    {
        return;
    }

    let objects = Api::<DynamicObject>::namespaced_with(client, &name.key().namespace, &name.resource());
    let config = watcher::Config::default().fields(&format!("metadata.name={}", name.key().name));
    let mut events = std::pin::pin!(watcher::watcher(objects.clone(), config.clone()).default_backoff());

    let mut listed = None;
    while let Some(event) = events.next().await {
        let state = match event {
            Ok(Event::Init) => {
                listed = None;
                continue;
            }
            Ok(Event::InitApply(object)) => {
                listed = Some(object);
                continue;
            }
            Ok(Event::InitDone) => Ok(listed.take()),
            Ok(Event::Apply(object)) => Ok(Some(object)),
            Ok(Event::Delete(_)) => Ok(None),
            Err(error) => {
                tracing::debug!(
                    object.name = %name,
                    %error,
                    "cannot watch an object that an Ingress refers to"
                );
                match denial(&name, &error) {
                    Some(reason) if unavailable != Some(reason) => Err(reason),
                    None if unavailable == Some(Unavailable::Pending) => Err(Unavailable::Unknown),
                    // Keep the last known state while the server is down.
                    _ => continue,
                }
            }
        };

        // After a denial, the watcher would resume without a list, and never deliver the unchanged object
        // again.
        let is_revoked = unavailable.is_none() && state.is_err();
        unavailable = state.as_ref().err().copied();
        if let Some(file) = &file {
            let _permit = WRITES.acquire().await;
            save(file, state.as_ref().ok());
        }

        if sender.send((name.clone(), state)).await.is_err() {
            return;
        }
        if is_revoked {
            events.set(watcher::watcher(objects.clone(), config.clone()).default_backoff());
        }
    }
}

/// Classifies a watch error. Returns `None` unless the server has denied access.
fn denial(name: &ObjectName, error: &watcher::Error) -> Option<Unavailable> {
    let (watcher::Error::InitialListFailed(kube::Error::Api(status))
    | watcher::Error::WatchStartFailed(kube::Error::Api(status))
    | watcher::Error::WatchFailed(kube::Error::Api(status))
    | watcher::Error::WatchError(status)) = error
    else {
        return None;
    };
    if status.code != 403 {
        return None;
    }

    // Servers of earlier releases never send the cause, so their denials all count as an exclusion.
    let is_unreferenced = status
        .details
        .iter()
        .flat_map(|details| &details.causes)
        .any(|cause| cause.reason == CAUSE_SECRET_NOT_REFERENCED);
    if matches!(name, ObjectName::ConfigMap(_)) || is_unreferenced {
        Some(Unavailable::Forbidden)
    } else {
        Some(Unavailable::NodeExcluded)
    }
}

/// Stores a known state, in which a missing object is `null`, or removes the file.
fn save(file: &CacheFile, known: Option<&Option<DynamicObject>>) {
    match known.and_then(|known| serde_json::to_vec(known).ok()) {
        Some(json) => file.store(json),
        None => file.remove(),
    }
}

#[cfg(test)]
mod tests;
