//! Collections for indexes. Each is one B-tree, because most keys have a single value, and because a B-tree
//! frees its memory as it shrinks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Several values for each key, ordered by their rank.
#[derive(Debug)]
pub(crate) struct Ranked<K, R, V>(
    /// The rank is `None` only in the lower bound of a range.
    BTreeMap<(K, Option<R>), V>,
);

/// A set of pairs. A pair stays until it is removed as often as it was added.
#[derive(Debug)]
pub(crate) struct Relation<K, V>(Ranked<K, V, usize>);

/// The direction of an edit, so that one function both makes and undoes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Edit {
    Add,
    Remove,
}

impl<K, R, V> Default for Ranked<K, R, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone, R: Ord + Clone, V: Clone> Ranked<K, R, V> {
    pub(crate) fn edit(&mut self, edit: Edit, key: &K, rank: &R, value: &V) {
        let key = (key.clone(), Some(rank.clone()));
        match edit {
            Edit::Add => self.0.insert(key, value.clone()),
            Edit::Remove => self.0.remove(&key),
        };
    }

    pub(crate) fn get<'a, Q>(&'a self, key: &Q) -> impl Iterator<Item = (&'a R, &'a V)> + use<'a, K, R, V, Q>
    where
        Q: ToOwned<Owned = K> + ?Sized,
    {
        let start = (key.to_owned(), None);
        self.0
            .range(&start..)
            .map_while(move |((key, rank), value)| (*key == start.0).then_some((rank.as_ref()?, value)))
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&K, &R)> {
        self.0
            .keys()
            .filter_map(|(key, rank)| Some((key, rank.as_ref()?)))
    }
}

impl<K, V> Default for Relation<K, V> {
    fn default() -> Self {
        Self(Ranked::default())
    }
}

impl<K: Ord + Clone, V: Ord + Clone> Relation<K, V> {
    pub(crate) fn edit(&mut self, edit: Edit, key: &K, value: &V) {
        edit.count(&mut self.0.0, (key.clone(), Some(value.clone())));
    }

    pub(crate) fn get<'a, Q>(&'a self, key: &Q) -> impl Iterator<Item = &'a V> + use<'a, K, V, Q>
    where
        Q: ToOwned<Owned = K> + ?Sized,
    {
        self.0.get(key).map(|(value, _)| value)
    }

    pub(crate) fn contains(&self, key: K, value: V) -> bool {
        self.0.0.contains_key(&(key, Some(value)))
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.pairs()
    }
}

impl Edit {
    /// Counts a reference to a key, and returns whether the first was added or the last removed.
    pub(crate) fn count<K: Ord>(self, counts: &mut BTreeMap<K, usize>, key: K) -> bool {
        match (self, counts.entry(key)) {
            (Self::Add, entry) => {
                let count = entry.or_default();
                *count += 1;
                *count == 1
            }
            (Self::Remove, Entry::Occupied(entry)) if *entry.get() == 1 => {
                entry.remove();
                true
            }
            (Self::Remove, entry) => {
                entry.and_modify(|count| *count -= 1);
                false
            }
        }
    }
}
