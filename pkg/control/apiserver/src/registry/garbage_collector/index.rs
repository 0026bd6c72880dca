//! The index of owners and dependents.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::Deserialize;
use svcnet_api::Kind;
use svcnet_api::types::ObjectKey;
use svcnet_store::Event;

use super::{FOREGROUND, ORPHAN};
use crate::registry::Registry;

/// An object of the index. Equal and ordered by resource and key.
#[derive(Debug, Clone)]
pub(super) struct Id {
    pub(super) kind: &'static Kind,
    pub(super) key: ObjectKey,
}

impl Id {
    fn order(&self) -> (&'static str, &'static str, &ObjectKey) {
        (self.kind.group, self.kind.plural, &self.key)
    }
}

impl PartialEq for Id {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Id {}

impl PartialOrd for Id {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Id {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order().cmp(&other.order())
    }
}

/// One of `metadata.ownerReferences`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reference {
    api_version: String,
    kind: String,
    name: String,
    pub(super) uid: String,
    #[serde(default)]
    pub(super) block_owner_deletion: bool,
}

/// The metadata of an object that garbage collection depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Meta {
    key: ObjectKey,
    pub(super) uid: String,
    pub(super) revision: String,
    pub(super) terminating: bool,
    finalizers: Vec<String>,
    pub(super) owners: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<Reference>>,
}

impl Meta {
    /// `None` for damaged objects, which other code reports.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let Object { metadata } = serde_json::from_slice(value).ok()?;
        Some(Self {
            key: ObjectKey::new(metadata.namespace, metadata.name),
            uid: metadata.uid,
            revision: metadata.resource_version,
            terminating: metadata.deletion_timestamp.is_some(),
            finalizers: metadata.finalizers.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
        })
    }

    /// Whether the object is being deleted and has this finalizer.
    pub(super) fn is_held_by(&self, finalizer: &str) -> bool {
        self.terminating && self.finalizers.iter().any(|f| f == finalizer)
    }

    /// The uids of the owners whose foreground deletion waits for this object.
    pub(super) fn blocked_owners(&self) -> impl Iterator<Item = &str> {
        let blocked = self.owners.iter().filter(|owner| owner.block_owner_deletion);
        blocked.map(|owner| owner.uid.as_str())
    }

    /// Whether the object is relevant to garbage collection.
    fn is_relevant(&self) -> bool {
        !self.owners.is_empty() || self.is_held()
    }

    /// Whether a finalizer of the garbage collector holds the object.
    fn is_held(&self) -> bool {
        self.is_held_by(FOREGROUND) || self.is_held_by(ORPHAN)
    }

    fn id(&self, kind: &'static Kind) -> Id {
        let key = self.key.clone();
        Id { kind, key }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Present,
    /// The owner is in foreground deletion, waiting for its dependents.
    Terminating,
    Gone,
}

/// Dependents by the uid of their owner, and the owners that each of them refers to.
#[derive(Debug, Default)]
pub(super) struct Index {
    dependents: HashMap<String, BTreeSet<Id>>,
    named: BTreeMap<Id, Vec<String>>,
    /// Owners held by a finalizer of the garbage collector, by uid.
    held: HashMap<String, Held>,
}

#[derive(Debug)]
struct Held {
    id: Id,
    /// For an object in foreground deletion: the uids of the owners that it blocks in turn.
    blocks: Option<Vec<String>>,
}

impl Index {
    /// Replaces all objects of the kinds that `is_replaced` selects.
    pub(super) fn replace(
        &mut self,
        is_replaced: impl Fn(&Kind) -> bool,
        all: impl Iterator<Item = (&'static Kind, Meta)>,
    ) {
        let is_of = |id: &Id| is_replaced(id.kind);
        let before: Vec<Id> = self.named.keys().filter(|id| is_of(id)).cloned().collect();
        for id in before {
            self.forget(&id);
        }
        self.held.retain(|_, held| !is_of(&held.id));
        for (kind, meta) in all.filter(|(_, meta)| meta.is_relevant()) {
            self.put(kind, &meta);
        }
    }

    /// Applies a change, and returns the objects to check.
    pub(super) fn change(&mut self, kind: &'static Kind, event: &Event) -> Vec<Id> {
        let Some(meta) = Meta::parse(&event.value) else {
            return Vec::new();
        };
        let at = meta.id(kind);
        let mut touched: Vec<Id> = Vec::new();
        // Owners may have waited for this object.
        let before = self.named.get(&at).into_iter().flatten();
        touched.extend(before.filter_map(|uid| Some(self.held.get(uid)?.id.clone())));
        self.forget(&at);

        let was_foreground = self
            .held
            .remove(&meta.uid)
            .is_some_and(|held| held.blocks.is_some());
        if event.deleted || meta.is_held_by(FOREGROUND) && !was_foreground {
            touched.extend(self.dependents(&meta.uid).cloned());
        }
        if !event.deleted && meta.is_relevant() {
            self.put(kind, &meta);
            touched.push(at);
        }
        touched
    }

    /// All objects that may need an action.
    pub(super) fn ids(&self) -> Vec<Id> {
        let held = self.held.values().map(|held| &held.id);
        self.named.keys().chain(held).cloned().collect()
    }

    pub(super) fn dependents(&self, uid: &str) -> impl Iterator<Item = &Id> {
        self.dependents.get(uid).into_iter().flatten()
    }

    /// The uids of the objects whose foreground deletion waits for this one, directly or through others.
    pub(super) fn waiting_for(&self, uid: &str) -> HashSet<&str> {
        let blocked_by = |uid: &str| self.held.get(uid).and_then(|held| held.blocks.as_ref());
        let mut waiting = HashSet::new();
        let mut unvisited: Vec<&String> = blocked_by(uid).into_iter().flatten().collect();
        while let Some(owner) = unvisited.pop() {
            if let Some(next) = blocked_by(owner)
                && waiting.insert(owner.as_str())
            {
                unvisited.extend(next);
            }
        }
        waiting
    }

    fn put(&mut self, kind: &'static Kind, meta: &Meta) {
        let at = meta.id(kind);
        let uids: Vec<String> = meta.owners.iter().map(|o| o.uid.clone()).collect();
        for uid in &uids {
            self.dependents.entry(uid.clone()).or_default().insert(at.clone());
        }
        if meta.is_held() {
            let blocks = meta
                .is_held_by(FOREGROUND)
                .then(|| meta.blocked_owners().map(str::to_string).collect());
            self.held.insert(
                meta.uid.clone(),
                Held {
                    id: at.clone(),
                    blocks,
                },
            );
        }
        if !uids.is_empty() {
            self.named.insert(at, uids);
        }
    }

    fn forget(&mut self, at: &Id) {
        for uid in self.named.remove(at).unwrap_or_default() {
            if let Some(dependents) = self.dependents.get_mut(&uid) {
                dependents.remove(at);
                if dependents.is_empty() {
                    self.dependents.remove(&uid);
                }
            }
        }
    }
}

/// The state of an owner. Owners of unknown kinds, or in a namespace where they cannot be, count as present.
pub(super) fn owner(registry: &Registry, of: &Id, owner: &Reference) -> Owner {
    let Some(kind) = registry.catalog.owner_kind(&owner.api_version, &owner.kind) else {
        return Owner::Present;
    };
    let namespace = match (kind.namespaced, of.key.namespace.as_str()) {
        (true, "") => return Owner::Present,
        (true, namespace) => namespace,
        (false, _) => "",
    };
    let found = registry.get(kind, namespace, &owner.name);
    let found = found.and_then(|entry| Meta::parse(&entry.value));
    match found.filter(|meta| meta.uid == owner.uid) {
        None => Owner::Gone,
        Some(meta) if meta.is_held_by(FOREGROUND) => Owner::Terminating,
        Some(_) => Owner::Present,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::{Value, json};

    use super::*;

    fn maps() -> &'static Kind {
        svcnet_api::registry::by_resource("", "v1", "configmaps").unwrap()
    }

    fn map(name: &str, owners: &[&str]) -> Value {
        let owner = |uid: &&str| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": uid, "uid": uid});
        let owners: Vec<Value> = owners.iter().map(owner).collect();
        json!({"metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": owners}})
    }

    fn event(object: &Value, deleted: bool) -> Event {
        Event {
            revision: 1,
            path: "default/x".into(),
            value: Bytes::from(object.to_string()),
            deleted,
            previous: None,
        }
    }

    fn names(ids: &[Id]) -> Vec<&str> {
        ids.iter().map(|id| id.key.name.as_str()).collect()
    }

    #[test]
    fn a_deletion_touches_only_dependents() {
        let mut index = Index::default();
        for (name, owners) in [("a", &[][..]), ("b", &["a"]), ("c", &["a", "b"])] {
            index.change(maps(), &event(&map(name, owners), false));
        }
        assert_eq!(
            names(&index.change(maps(), &event(&map("a", &[]), true))),
            ["b", "c"]
        );
        // It no longer names this owner.
        index.change(maps(), &event(&map("c", &["b"]), false));
        assert_eq!(names(&index.change(maps(), &event(&map("a", &[]), true))), ["b"]);
        index.change(maps(), &event(&map("b", &["a"]), true));
        index.change(maps(), &event(&map("c", &[]), false));
        assert!(
            index.dependents.is_empty() && index.named.is_empty(),
            "nothing is left behind: {index:?}"
        );
    }

    #[test]
    fn a_waiting_owner_is_touched_when_a_dependent_is_deleted() {
        let mut index = Index::default();
        let mut owner = map("a", &[]);
        owner["metadata"]["finalizers"] = json!([FOREGROUND]);
        owner["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        index.change(maps(), &event(&map("b", &["a"]), false));
        assert_eq!(names(&index.change(maps(), &event(&owner, false))), ["b", "a"]);
        assert_eq!(
            names(&index.change(maps(), &event(&map("b", &["a"]), true))),
            ["a"]
        );
    }

    #[test]
    fn a_new_list_replaces_the_old_one() {
        let mut index = Index::default();
        index.change(maps(), &event(&map("b", &["a"]), false));
        let meta = Meta::parse(map("c", &["a"]).to_string().as_bytes()).unwrap();
        index.replace(|_| true, [(maps(), meta)].into_iter());
        assert_eq!(names(&index.dependents("a").cloned().collect::<Vec<_>>()), ["c"]);
    }
}
