//! The objects of one kind, by name and by owner. The newest state wins, in whatever order states arrive.
//!
//! Responses to writes are observed before the watch reports them, so a slow watch never makes a controller
//! create an object twice. A list that was read before such a write lacks the new object, so the object is
//! kept until the watch has had time to report it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{RecentDeletions, SharedKey};

use crate::clock::Step;
use crate::object::Entry;
use crate::object::meta::Meta;

/// How long a created object may be missing from a stale list.
const GRACE: SignedDuration = SignedDuration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Objects<V> {
    /// The values are boxed, because nearly half of the slots of a B-tree are empty.
    entries: BTreeMap<SharedKey, Box<V>>,
    /// Dependents by the uid of their owner.
    by_owner: BTreeMap<String, BTreeSet<SharedKey>>,
    /// Objects without a controller.
    orphans: BTreeSet<SharedKey>,
    deleted: RecentDeletions,
    /// Objects that this process created, with the time of the response.
    created: Vec<(Timestamp, ObjectKey)>,
    /// Created objects that a list lacked, until the watch reports them or the grace period expires.
    unconfirmed: Vec<(Timestamp, ObjectKey)>,
    is_synced: bool,
}

impl<V> Default for Objects<V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_owner: BTreeMap::new(),
            orphans: BTreeSet::new(),
            deleted: RecentDeletions::default(),
            created: Vec::new(),
            unconfirmed: Vec::new(),
            is_synced: false,
        }
    }
}

impl<V: Entry> Objects<V> {
    /// Stores an object. Returns `None` if nothing changes, and otherwise the previous object, if there was
    /// one.
    pub(crate) fn apply(&mut self, key: &ObjectKey, object: V) -> Option<Option<V>> {
        let meta = object.meta();
        if self.deleted.contains(&meta.uid) {
            return None;
        }

        self.unconfirmed.retain(|(_, unconfirmed)| unconfirmed != key);
        let existing = self.get(key);
        if existing.is_some_and(|existing| existing == &object || is_older(meta, existing.meta())) {
            return None;
        }

        // Most changes keep the owner, and so leave the indexes as they are.
        if let Some(existing) = self.entries.get_mut(key)
            && existing.meta().owner == meta.owner
        {
            return Some(Some(std::mem::replace(&mut **existing, object)));
        }

        let shared = SharedKey::of(key);
        let before = self.remove(key);
        match &meta.owner {
            Some(owner) => {
                let owned = self.by_owner.entry(owner.uid.clone()).or_default();
                owned.insert(shared.clone());
            }
            None => {
                self.orphans.insert(shared.clone());
            }
        }

        self.entries.insert(shared, Box::new(object));
        Some(before)
    }

    /// Stores the response to a creation.
    pub(crate) fn apply_created(&mut self, key: &ObjectKey, object: V, now: Timestamp) -> Option<Option<V>> {
        self.created.push((now, key.clone()));
        self.apply(key, object)
    }

    pub(crate) fn delete(&mut self, key: &ObjectKey, uid: &str) -> Option<V> {
        self.deleted.insert(uid);
        if self.entries.get(key)?.meta().uid != uid {
            return None;
        }
        self.remove(key)
    }

    /// The objects that a complete list no longer has.
    pub(crate) fn missing_from(&mut self, listed: &BTreeSet<ObjectKey>, now: Timestamp) -> Vec<ObjectKey> {
        self.is_synced = true;
        self.created.retain(|(at, _)| now.duration_since(*at) < GRACE);

        let created: BTreeSet<&ObjectKey> = self.created.iter().map(|(_, key)| key).collect();
        let mut new = Vec::new();
        let mut missing = Vec::new();
        for (key, _) in self.iter() {
            if listed.contains(key) {
                continue;
            }

            if created.contains(key) {
                new.push((now, key.clone()));
            } else {
                missing.push(key.clone());
            }
        }

        self.unconfirmed.extend(new);
        missing
    }

    pub(crate) fn shift_timers(&mut self, step: Step) {
        let timers = self.created.iter_mut().chain(&mut self.unconfirmed);
        step.shift(timers.map(|(since, _)| since));
        for object in self.entries.values_mut() {
            object.shift_dates(step);
        }
    }

    /// The created objects that the watch did not report in time.
    pub(crate) fn take_expired(&mut self, now: Timestamp) -> Vec<ObjectKey> {
        self.created.retain(|(at, _)| now.duration_since(*at) < GRACE);
        self.created.shrink_to_fit();

        self.unconfirmed
            .extract_if(.., |(since, _)| now.duration_since(*since) >= GRACE)
            .map(|(_, key)| key)
            .collect()
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<V> {
        let object = self.entries.remove(key)?;
        self.orphans.remove(key);
        if let Some(owner) = &object.meta().owner
            && let Some(owned) = self.by_owner.get_mut(&owner.uid)
        {
            owned.remove(key);
            if owned.is_empty() {
                self.by_owner.remove(&owner.uid);
            }
        }
        Some(*object)
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&V> {
        self.entries.get(key).map(|object| &**object)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ObjectKey, &V)> {
        self.entries.iter().map(|(key, object)| (&**key, &**object))
    }

    pub(crate) fn owned_by(&self, uid: &str) -> impl Iterator<Item = &V> {
        self.by_owner
            .get(uid)
            .into_iter()
            .flatten()
            .filter_map(|key| self.get(key))
    }

    /// The objects of a namespace that no controller owns.
    pub(crate) fn orphans_in(&self, namespace: &str) -> impl Iterator<Item = &V> {
        self.orphans
            .range::<ObjectKey, _>(ObjectKey::new(namespace, "")..)
            .take_while(move |key| key.namespace == namespace)
            .filter_map(|key| self.get(key))
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &V> {
        self.entries
            .range::<ObjectKey, _>(ObjectKey::new(namespace, "")..)
            .take_while(move |(key, _)| key.namespace == namespace)
            .map(|(_, object)| &**object)
    }
}

/// Whether a state of the same object was written before another one.
fn is_older(meta: &Meta, existing: &Meta) -> bool {
    match (meta.revision.number(), existing.revision.number()) {
        (Some(revision), Some(existing_revision)) => meta.uid == existing.uid && revision < existing_revision,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::resource_version::ResourceVersion;

    #[derive(Debug, Clone, PartialEq)]
    struct Object(Meta);

    impl Entry for Object {
        fn meta(&self) -> &Meta {
            &self.0
        }
    }

    fn object(uid: &str, revision: u64, owner: Option<&str>) -> Object {
        let owner = owner.map(|uid| crate::object::meta::Owner {
            uid: uid.to_string(),
            ..Default::default()
        });
        Object(Meta {
            uid: uid.to_string(),
            revision: ResourceVersion::Number(revision),
            owner: owner.as_ref().map(svcnet_runtime::Interned::of),
            ..Meta::default()
        })
    }

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("ns", name)
    }

    #[test]
    fn the_newest_state_stays_and_late_answers_do_not_bring_back_deleted_objects() {
        let mut objects = Objects::default();
        assert!(objects.apply(&key("a"), object("u", 9, None)).is_some());
        assert!(objects.apply(&key("a"), object("u", 8, None)).is_none());
        assert!(objects.delete(&key("a"), "other").is_none());
        assert!(objects.delete(&key("a"), "u").is_some());
        assert!(objects.apply(&key("a"), object("u", 10, None)).is_none());
        assert!(objects.apply(&key("a"), object("v", 11, None)).is_some());
    }

    #[test]
    fn a_list_from_before_a_creation_does_not_remove_the_new_object() {
        let mut objects = Objects::default();
        objects.apply(&key("old"), object("o", 1, None));

        let now = Timestamp::UNIX_EPOCH;
        objects.apply_created(&key("new"), object("n", 2, None), now);

        assert_eq!(objects.missing_from(&BTreeSet::new(), now), [key("old")]);
        assert!(objects.take_expired(now).is_empty());
        assert_eq!(objects.take_expired(now + GRACE), [key("new")]);
        assert!(objects.created.is_empty());
    }

    #[test]
    fn objects_are_found_by_owner() {
        let mut objects = Objects::default();
        objects.apply(&key("a"), object("a", 1, Some("x")));
        objects.apply(&key("b"), object("b", 1, None));

        assert_eq!(objects.owned_by("x").count(), 1);
        assert_eq!(objects.orphans_in("ns").count(), 1);
        assert_eq!(objects.orphans_in("n").count(), 0);

        objects.apply(&key("a"), object("a", 2, None));
        assert_eq!(objects.owned_by("x").count(), 0);
        assert_eq!(objects.orphans_in("ns").count(), 2);
        assert!(objects.by_owner.is_empty());

        objects.remove(&key("a"));
        assert_eq!(objects.orphans_in("ns").count(), 1);
        assert_eq!(objects.in_namespace("ns").count(), 1);
    }
}
