//! The index of owners and dependents.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use svcnet_api::Kind;
use svcnet_api::types::ObjectKey;
use svcnet_runtime::SharedKey;

use super::aggregated::AggregatedKind;
use super::meta::{FOREGROUND, Meta, ORPHAN};

/// The kind of an object, by where it is stored.
#[derive(Debug, Clone)]
pub(super) enum Resource {
    Stored(&'static Kind),
    Aggregated(Arc<AggregatedKind>),
}

/// An object of the index. Equal and ordered by resource and key.
#[derive(Debug, Clone)]
pub(super) struct Id {
    pub(super) resource: Resource,
    pub(super) key: SharedKey,
}

impl Resource {
    pub(super) fn kind(&self) -> &str {
        match self {
            Self::Stored(kind) => kind.kind,
            Self::Aggregated(kind) => &kind.kind,
        }
    }

    /// `PLURAL.GROUP`.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Stored(kind) => kind.resource(),
            Self::Aggregated(kind) => kind.resource(),
        }
    }
}

/// The fields by which ids are compared, in order of precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    is_aggregated: bool,
    group: &'a str,
    plural: &'a str,
    key: &'a ObjectKey,
}

impl Id {
    fn sort_key(&self) -> SortKey<'_> {
        let (group, plural) = match &self.resource {
            Resource::Stored(kind) => (kind.group, kind.plural),
            Resource::Aggregated(kind) => (kind.group.as_str(), kind.plural.as_str()),
        };
        SortKey {
            is_aggregated: matches!(self.resource, Resource::Aggregated(_)),
            group,
            plural,
            key: &self.key,
        }
    }
}

impl PartialEq for Id {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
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
        self.sort_key().cmp(&other.sort_key())
    }
}

/// Dependents by the uid of their owner, and the owners that each of them refers to.
#[derive(Debug, Default)]
pub(super) struct Index {
    dependents: BTreeMap<Arc<str>, Dependents>,
    owners_by_dependent: BTreeMap<Id, Owners>,
    /// Owners held by a finalizer of the garbage collector, by uid.
    finalizing: BTreeMap<String, FinalizingOwner>,
}

/// The dependents of one owner. Many owners have only one, for which a `BTreeSet` would allocate a node of
/// eleven.
#[derive(Debug)]
enum Dependents {
    One(Id),
    Many(BTreeSet<Id>),
}

impl Dependents {
    fn iter(&self) -> impl Iterator<Item = &Id> {
        let (one, many) = match self {
            Self::One(id) => (Some(id), None),
            Self::Many(ids) => (None, Some(ids)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    fn insert(&mut self, id: Id) {
        match self {
            Self::One(first) => *self = Self::Many([first.clone(), id].into()),
            Self::Many(ids) => {
                ids.insert(id);
            }
        }
    }
}

/// The uids of an object's owners, shared with the keys of [`Index::dependents`]. Most objects have one.
#[derive(Debug)]
enum Owners {
    One(Arc<str>),
    Many(Box<[Arc<str>]>),
}

impl Owners {
    fn uids(&self) -> &[Arc<str>] {
        match self {
            Self::One(uid) => std::slice::from_ref(uid),
            Self::Many(uids) => uids,
        }
    }
}

#[derive(Debug)]
struct FinalizingOwner {
    id: Id,
    is_orphaning: bool,
    /// For an object in foreground deletion: the uids of the owners that it blocks in turn.
    blocks: Option<Vec<String>>,
}

impl Index {
    /// Replaces all objects of the resources that `is_replaced` selects.
    pub(super) fn replace(
        &mut self,
        is_replaced: impl Fn(&Resource) -> bool,
        all: impl Iterator<Item = (Resource, Meta)>,
    ) {
        let before: Vec<Id> = self
            .owners_by_dependent
            .keys()
            .filter(|id| is_replaced(&id.resource))
            .cloned()
            .collect();
        for id in before {
            self.remove_dependent(&id);
        }
        self.finalizing
            .retain(|_, owner| !is_replaced(&owner.id.resource));

        for (resource, meta) in all.filter(|(_, meta)| meta.is_relevant()) {
            let key = SharedKey::of(&meta.key);
            self.put(Id { resource, key }, &meta);
        }
    }

    /// Applies a change, and returns the objects to check.
    pub(super) fn change(&mut self, resource: Resource, meta: &Meta, is_deleted: bool) -> Vec<Id> {
        let key = SharedKey::of(&meta.key);
        let dependent = Id { resource, key };
        let mut affected: Vec<Id> = Vec::new();

        // Owners may have waited for this object.
        if let Some(owners) = self.owners_by_dependent.get(&dependent) {
            for uid in owners.uids() {
                if let Some(owner) = self.finalizing.get(&**uid) {
                    affected.push(owner.id.clone());
                }
            }
        }
        self.remove_dependent(&dependent);

        let has_same_finalizers = self.finalizing.remove(&meta.uid).is_some_and(|owner| {
            owner.is_orphaning == meta.is_finalizing(ORPHAN)
                && owner.blocks.is_some() == meta.is_finalizing(FOREGROUND)
        });
        if is_deleted || (meta.has_gc_finalizer() && !has_same_finalizers) {
            affected.extend(self.dependents(&meta.uid).cloned());
        }

        if !is_deleted && meta.is_relevant() {
            self.put(dependent.clone(), meta);
            affected.push(dependent);
        }

        affected
    }

    /// All objects that may need an action.
    pub(super) fn ids(&self) -> Vec<Id> {
        let finalizing = self.finalizing.values().map(|owner| &owner.id);
        self.owners_by_dependent
            .keys()
            .chain(finalizing)
            .cloned()
            .collect()
    }

    pub(super) fn dependents(&self, uid: &str) -> impl Iterator<Item = &Id> {
        self.dependents.get(uid).into_iter().flat_map(Dependents::iter)
    }

    /// Whether an object is being deleted with the policy `Orphan`.
    pub(super) fn is_orphaning(&self, uid: &str) -> bool {
        self.finalizing.get(uid).is_some_and(|owner| owner.is_orphaning)
    }

    /// The uids of the objects whose foreground deletion waits for this one, directly or through others.
    pub(super) fn waiting_for(&self, uid: &str) -> HashSet<&str> {
        let mut waiting = HashSet::new();
        let mut unvisited: Vec<&String> = self.blocked_by(uid).unwrap_or_default().iter().collect();
        while let Some(owner) = unvisited.pop() {
            let Some(next) = self.blocked_by(owner) else {
                continue;
            };
            let is_new = waiting.insert(owner.as_str());
            if is_new {
                unvisited.extend(next);
            }
        }

        waiting
    }

    /// The owners that an object blocks, if it is in foreground deletion.
    fn blocked_by(&self, uid: &str) -> Option<&[String]> {
        self.finalizing.get(uid)?.blocks.as_deref()
    }

    fn put(&mut self, dependent: Id, meta: &Meta) {
        if meta.has_gc_finalizer() {
            let blocks = if meta.is_finalizing(FOREGROUND) {
                Some(meta.blocked_owners().map(str::to_string).collect())
            } else {
                None
            };
            self.finalizing.insert(
                meta.uid.clone(),
                FinalizingOwner {
                    id: dependent.clone(),
                    is_orphaning: meta.is_finalizing(ORPHAN),
                    blocks,
                },
            );
        }

        let owners = match meta.owners.as_slice() {
            [] => return,
            [owner] => Owners::One(self.link(&owner.uid, &dependent)),
            owners => Owners::Many(
                owners
                    .iter()
                    .map(|owner| self.link(&owner.uid, &dependent))
                    .collect(),
            ),
        };
        self.owners_by_dependent.insert(dependent, owners);
    }

    /// Adds a dependent of an owner, and returns the shared copy of the uid.
    fn link(&mut self, uid: &str, dependent: &Id) -> Arc<str> {
        let entry = self.dependents.entry(uid.into());
        let shared = entry.key().clone();

        match entry {
            Entry::Occupied(entry) => entry.into_mut().insert(dependent.clone()),
            Entry::Vacant(entry) => {
                entry.insert(Dependents::One(dependent.clone()));
            }
        }
        shared
    }

    fn remove_dependent(&mut self, dependent: &Id) {
        let Some(owners) = self.owners_by_dependent.remove(dependent) else {
            return;
        };

        for uid in owners.uids() {
            let is_last = match self.dependents.get_mut(uid) {
                Some(Dependents::One(id)) => id == dependent,
                Some(Dependents::Many(ids)) => {
                    let was_member = ids.remove(dependent);
                    was_member && ids.is_empty()
                }
                None => false,
            };
            if is_last {
                self.dependents.remove(uid);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn maps() -> Resource {
        Resource::Stored(svcnet_api::registry::by_resource("", "v1", "configmaps").unwrap())
    }

    fn owner_reference(uid: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "name": uid, "uid": uid})
    }

    fn map(name: &str, owners: &[&str]) -> Value {
        let owners: Vec<Value> = owners.iter().map(|uid| owner_reference(uid)).collect();
        json!({"metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": owners}})
    }

    /// Returns the objects to check.
    fn write(index: &mut Index, object: &Value) -> Vec<Id> {
        index.change(maps(), &Meta::of(object).unwrap(), false)
    }

    /// Returns the objects to check.
    fn delete(index: &mut Index, object: &Value) -> Vec<Id> {
        index.change(maps(), &Meta::of(object).unwrap(), true)
    }

    fn names(ids: &[Id]) -> Vec<&str> {
        ids.iter().map(|id| id.key.name.as_str()).collect()
    }

    #[test]
    fn a_deletion_touches_only_dependents() {
        let mut index = Index::default();
        write(&mut index, &map("a", &[]));
        write(&mut index, &map("b", &["a"]));
        write(&mut index, &map("c", &["a", "b"]));
        assert_eq!(names(&delete(&mut index, &map("a", &[]))), ["b", "c"]);

        // It no longer refers to this owner.
        write(&mut index, &map("c", &["b"]));
        assert_eq!(names(&delete(&mut index, &map("a", &[]))), ["b"]);

        delete(&mut index, &map("b", &["a"]));
        write(&mut index, &map("c", &[]));
        assert!(index.dependents.is_empty(), "{index:?}");
        assert!(index.owners_by_dependent.is_empty(), "{index:?}");
    }

    #[test]
    fn a_waiting_owner_is_touched_when_a_dependent_is_deleted() {
        let mut index = Index::default();
        let mut owner = map("a", &[]);
        owner["metadata"]["finalizers"] = json!([FOREGROUND]);
        owner["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        write(&mut index, &map("b", &["a"]));

        assert_eq!(names(&write(&mut index, &owner)), ["b", "a"]);
        assert_eq!(names(&delete(&mut index, &map("b", &["a"]))), ["a"]);
    }

    #[test]
    fn a_new_list_replaces_the_old_one() {
        let mut index = Index::default();
        write(&mut index, &map("b", &["a"]));

        let meta = Meta::parse(map("c", &["a"]).to_string().as_bytes()).unwrap();
        index.replace(|_| true, [(maps(), meta)].into_iter());
        assert_eq!(names(&index.dependents("a").cloned().collect::<Vec<_>>()), ["c"]);
    }
}
