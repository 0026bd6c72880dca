//! An immutable table that shares unchanged parts with its predecessor.
//!
//! Keys are spread over a fixed number of shards, each a sorted array. A change copies the affected shards
//! (about 100 pointers each at 100,000 entries) and the array of shards. Readers need no lock.

use std::sync::Arc;

use svcnet_fnv::{BASIS_64, fnv1a_64};

const SHARDS: usize = 1024;

/// A value that contains its own key.
pub(crate) trait Entry {
    fn key(&self) -> &[u8];
}

type Shard<V> = Arc<[Arc<V>]>;

#[derive(Debug)]
pub(crate) struct Table<V> {
    shards: Arc<[Shard<V>]>,
    /// The allocation that all empty shards share. Separate ones would fragment the heap and keep it
    /// resident.
    empty: Shard<V>,
    length: usize,
}

impl<V> Clone for Table<V> {
    fn clone(&self) -> Self {
        Self {
            shards: self.shards.clone(),
            empty: self.empty.clone(),
            length: self.length,
        }
    }
}

impl<V: Entry> Default for Table<V> {
    fn default() -> Self {
        let empty: Shard<V> = Arc::from(Vec::new());
        Self {
            shards: vec![empty.clone(); SHARDS].into(),
            empty,
            length: 0,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Change<V> {
    /// Inserts a value, or replaces the one with the same key.
    Put(Arc<V>),
    Remove(Box<[u8]>),
}

impl<V: Entry> Change<V> {
    fn key(&self) -> &[u8] {
        match self {
            Self::Put(value) => value.key(),
            Self::Remove(key) => key,
        }
    }
}

impl<V: Entry> Table<V> {
    pub(crate) fn len(&self) -> usize {
        self.length
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Arc<V>> {
        let shard = &self.shards[shard_of(key)];
        let at = shard.binary_search_by(|entry| entry.key().cmp(key)).ok()?;
        shard.get(at)
    }

    /// Iterates over the values in no particular order.
    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<V>> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }

    /// Applies changes, at most one per key.
    pub(crate) fn with(&self, mut changes: Vec<Change<V>>) -> Self {
        if changes.is_empty() {
            return self.clone();
        }

        changes.sort_by_cached_key(|change| shard_of(change.key()));
        let mut shards = self.shards.to_vec();
        let mut length = self.length;

        for group in changes.chunk_by(|a, b| shard_of(a.key()) == shard_of(b.key())) {
            let number = group.first().map_or(0, |change| shard_of(change.key()));
            let mut entries = shards[number].to_vec();
            length -= entries.len();

            for change in group {
                let position = entries.binary_search_by(|entry| entry.key().cmp(change.key()));
                match (position, change) {
                    (Ok(at), Change::Put(value)) => entries[at] = value.clone(),
                    (Err(at), Change::Put(value)) => entries.insert(at, value.clone()),
                    (Ok(at), Change::Remove(_)) => {
                        entries.remove(at);
                    }
                    (Err(_), Change::Remove(_)) => {}
                }
            }

            length += entries.len();
            shards[number] = if entries.is_empty() {
                self.empty.clone()
            } else {
                entries.into()
            };
        }

        Self {
            shards: shards.into(),
            empty: self.empty.clone(),
            length,
        }
    }
}

/// The shard of a key, by folded FNV-1a. Crafted names can fill one shard, but lookups in it stay
/// logarithmic.
fn shard_of(key: &[u8]) -> usize {
    let hash = fnv1a_64(BASIS_64, key);
    ((hash >> 32) ^ hash) as usize % SHARDS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, PartialEq)]
    struct Pair {
        key: Vec<u8>,
        value: u32,
    }

    impl Entry for Pair {
        fn key(&self) -> &[u8] {
            &self.key
        }
    }

    #[test]
    fn a_shard_that_becomes_empty_has_no_allocation_of_its_own() {
        let table = Table::default()
            .with(vec![Change::Put(Arc::new(Pair {
                key: vec![1],
                value: 1,
            }))])
            .with(vec![Change::Remove([1].into())]);

        assert!(table.shards.iter().all(|shard| Arc::ptr_eq(shard, &table.empty)));
    }

    /// Changes by key. `None` removes the key.
    fn batch() -> impl Strategy<Value = BTreeMap<Vec<u8>, Option<u32>>> {
        let key = prop::collection::vec(0_u8..4, 0..4);
        prop::collection::btree_map(key, prop::option::of(any::<u32>()), 0..20)
    }

    proptest! {
        #[test]
        fn behaves_as_a_map(batches in prop::collection::vec(batch(), 0..10)) {
            let mut table = Table::<Pair>::default();
            let mut model = BTreeMap::new();

            for batch in batches {
                let before = table.clone();
                let model_before = model.clone();

                let mut changes = Vec::new();
                for (key, value) in batch {
                    changes.push(match value {
                        Some(value) => Change::Put(Arc::new(Pair { key: key.clone(), value })),
                        None => Change::Remove(key.clone().into()),
                    });

                    match value {
                        Some(value) => model.insert(key, value),
                        None => model.remove(&key),
                    };
                }

                table = table.with(changes);
                prop_assert_eq!(table.len(), model.len());

                for (table, model) in [(&table, &model), (&before, &model_before)] {
                    let observed: BTreeMap<_, _> =
                        table.iter().map(|pair| (pair.key.clone(), pair.value)).collect();
                    prop_assert_eq!(&observed, model);
                    for (key, value) in model {
                        prop_assert_eq!(table.get(key).map(|pair| pair.value), Some(*value));
                    }
                }
            }
        }
    }
}
