//! Counts references to keys, to detect when the first is added and the last is removed.

use std::collections::HashMap;
use std::hash::Hash;

use svcnet_runtime::ops::shrink::Shrink as _;

#[derive(Debug, Clone)]
pub(crate) struct RefCounts<K>(HashMap<K, usize>);

impl<K> Default for RefCounts<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Eq + Hash> RefCounts<K> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Adds a reference, and returns whether it is the first.
    pub(crate) fn add(&mut self, key: K) -> bool {
        let count = self.0.entry(key).or_default();
        *count += 1;
        *count == 1
    }

    /// Removes a reference, and returns whether it was the last.
    pub(crate) fn remove(&mut self, key: &K) -> bool {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => {
                *count -= 1;
                false
            }
            Some(_) => {
                self.0.remove(key);
                self.0.shrink_if_sparse();
                true
            }
            None => false,
        }
    }
}
