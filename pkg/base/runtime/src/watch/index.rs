//! The objects of one kind, reduced to the fields that a role needs.
//!
//! A watch delivers single changes and, after each reconnect, the whole list. An index compares both with its
//! entries, so that a role sees only actual differences, one object at a time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use kube::Resource;
use svcnet_model::types::ObjectKey;

use crate::watch::undecodable::is_placeholder;
use crate::{Change, SharedKey};

impl<K: Resource> Change<K> {
    /// Splits the change into one update per object, with `None` for a deleted one. After a relist, `known`
    /// objects that are missing from the list come first, so that their addresses and names are free for new
    /// objects. Undecodable objects have no update.
    pub fn into_updates(
        self,
        known: impl IntoIterator<Item = ObjectKey>,
    ) -> Vec<(ObjectKey, Option<Arc<K>>)> {
        match self {
            Self::Apply(object) => vec![(ObjectKey::of(object.meta()), Some(object))],
            Self::Delete(object) => vec![(ObjectKey::of(object.meta()), None)],
            Self::Reset(objects) => {
                let listed: HashSet<ObjectKey> = objects
                    .iter()
                    .map(|object| ObjectKey::of(object.meta()))
                    .collect();
                let mut updates: Vec<_> = known
                    .into_iter()
                    .filter(|key| !listed.contains(key))
                    .map(|key| (key, None))
                    .collect();

                for object in objects {
                    if !is_placeholder(object.meta()) {
                        updates.push((ObjectKey::of(object.meta()), Some(object)));
                    }
                }
                updates
            }
        }
    }
}

/// The entries that a role keeps for the objects of one kind, by namespace and name.
#[derive(Debug, Clone)]
pub struct Index<V> {
    /// Boxed, because nearly half of the slots of a B-tree are empty.
    entries: BTreeMap<SharedKey, Box<V>>,
    /// Objects that were undecodable in the last list.
    undecodable: BTreeSet<ObjectKey>,
    synced: bool,
}

/// An object whose entry changed; the new one is in the [`Index`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update<V> {
    pub key: ObjectKey,
    /// The previous entry; `None` for a new object.
    pub old: Option<V>,
}

impl<V> Default for Index<V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            undecodable: BTreeSet::new(),
            synced: false,
        }
    }
}

impl<V: PartialEq> Index<V> {
    /// Applies a change and returns the differences, removed objects first.
    ///
    /// `reduce` turns an object into its entry, or returns `None` for an object that is irrelevant to the
    /// role.
    pub fn take<K>(&mut self, change: Change<K>, reduce: impl Fn(&K) -> Option<V>) -> Vec<Update<V>>
    where
        K: Resource,
    {
        self.take_with(change, |object, _| reduce(object))
    }

    /// Like [`take`](Self::take), for entries that depend on the one before, such as the last valid state of
    /// an object.
    pub fn take_with<K>(
        &mut self,
        change: Change<K>,
        reduce: impl Fn(&K, Option<&V>) -> Option<V>,
    ) -> Vec<Update<V>>
    where
        K: Resource,
    {
        let mut undecodable = HashSet::new();
        if let Change::Reset(objects) = &change {
            self.synced = true;
            for object in objects {
                if is_placeholder(object.meta()) {
                    undecodable.insert(ObjectKey::of(object.meta()));
                }
            }
        }

        let unknown = self
            .undecodable
            .iter()
            .filter(|key| !self.entries.contains_key(*key));
        let known = self.iter().map(|(key, _)| key);
        let updates = change.into_updates(known.chain(unknown).cloned());

        let mut changed = Vec::new();
        for (key, object) in updates {
            let entry = object.and_then(|object| reduce(&object, self.get(&key)));
            let was_undecodable = self.undecodable.remove(&key);

            // Dependents of an unknown object were left unchanged, so resolving it is an update even without
            // an entry.
            if was_undecodable && entry.is_none() && !self.entries.contains_key(&key) {
                changed.push(Update { key, old: None });
            } else if let Some(update) = self.set(key, entry) {
                changed.push(update);
            }
        }

        self.undecodable.extend(undecodable);
        changed
    }

    /// Replaces an entry. `None` if nothing changed.
    pub fn set(&mut self, key: ObjectKey, entry: Option<V>) -> Option<Update<V>> {
        if self.get(&key) == entry.as_ref() {
            return None;
        }

        let old = match (entry, self.entries.get_mut(&key)) {
            (Some(entry), Some(slot)) => Some(std::mem::replace(&mut **slot, entry)),
            (Some(entry), None) => {
                self.entries.insert(SharedKey::of(&key), Box::new(entry));
                None
            }
            (None, _) => self.entries.remove(&key).map(|old| *old),
        };

        Some(Update { key, old })
    }
}

impl<V> Index<V> {
    /// Whether a complete list has arrived: before that, a missing object may just be late.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// Whether the object exists, but has never been decoded. Its dependents must not be deleted.
    pub fn is_unknown(&self, key: &ObjectKey) -> bool {
        self.undecodable.contains(key) && !self.entries.contains_key(key)
    }

    pub fn get(&self, key: &ObjectKey) -> Option<&V> {
        self.entries.get(key).map(|entry| &**entry)
    }

    /// Iterates over the entries, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = (&ObjectKey, &V)> {
        self.entries.iter().map(|(key, entry)| (&**key, &**entry))
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Namespace;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;

    fn namespace(name: &str, team: &str) -> Arc<Namespace> {
        let labels = [("team".to_string(), team.to_string())];
        Arc::new(Namespace {
            metadata: ObjectMeta {
                name: Some(name.into()),
                labels: Some(labels.into()),
                ..ObjectMeta::default()
            },
            ..Namespace::default()
        })
    }

    /// An update, together with the entry that it leaves in the index.
    #[derive(Debug, PartialEq, Eq)]
    struct Transition {
        key: ObjectKey,
        old: Option<String>,
        new: Option<String>,
    }

    fn transition(name: &str, old: Option<&str>, new: Option<&str>) -> Transition {
        Transition {
            key: ObjectKey::new("", name),
            old: old.map(str::to_string),
            new: new.map(str::to_string),
        }
    }

    fn added(name: &str, team: &str) -> Transition {
        transition(name, None, Some(team))
    }

    fn changed(name: &str, old: &str, new: &str) -> Transition {
        transition(name, Some(old), Some(new))
    }

    fn removed(name: &str, team: &str) -> Transition {
        transition(name, Some(team), None)
    }

    fn take(index: &mut Index<String>, change: Change<Namespace>) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for Update { key, old } in index.take(change, team) {
            let new = index.get(&key).cloned();
            transitions.push(Transition { key, old, new });
        }
        transitions
    }

    /// Namespaces without a team are not relevant for this role.
    fn team(namespace: &Namespace) -> Option<String> {
        let labels = namespace.metadata.labels.as_ref()?;
        labels.get("team").filter(|team| !team.is_empty()).cloned()
    }

    #[test]
    fn a_list_after_a_reconnect_becomes_the_changes_that_were_missed() {
        let mut index = Index::default();
        assert!(!index.is_synced());

        assert_eq!(
            take(&mut index, Change::Apply(namespace("a", "red"))),
            [added("a", "red")]
        );
        assert_eq!(
            take(&mut index, Change::Apply(namespace("b", "red"))),
            [added("b", "red")]
        );
        assert_eq!(take(&mut index, Change::Apply(namespace("b", "red"))), []);

        let list = vec![namespace("b", "blue"), namespace("c", "red"), namespace("d", "")];
        assert_eq!(
            take(&mut index, Change::Reset(list.clone())),
            [
                removed("a", "red"),
                changed("b", "red", "blue"),
                added("c", "red")
            ]
        );
        assert!(index.is_synced());
        assert_eq!(take(&mut index, Change::Reset(list)), []);

        assert_eq!(
            take(&mut index, Change::Apply(namespace("c", ""))),
            [removed("c", "red")]
        );
        assert_eq!(
            take(&mut index, Change::Delete(namespace("b", "blue"))),
            [removed("b", "blue")]
        );
        assert_eq!(take(&mut index, Change::Delete(namespace("d", ""))), []);
        assert!(index.is_empty());
    }
}
