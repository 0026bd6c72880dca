//! Counts how many frontends use each shared object, such as a chain.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

#[derive(Debug)]
pub(crate) struct UseCounts<K>(BTreeMap<K, u32>);

impl<K> Default for UseCounts<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Copy> UseCounts<K> {
    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub(crate) fn range(&self, range: RangeInclusive<K>) -> impl Iterator<Item = &K> {
        self.0.range(range).map(|(key, _)| key)
    }

    pub(crate) fn add(&mut self, key: K) {
        *self.0.entry(key).or_default() += 1;
    }

    /// Replaces the objects that one frontend uses. For each object that changes, `was_used` records whether
    /// it was in use before.
    pub(crate) fn replace(
        &mut self,
        before: &BTreeSet<K>,
        after: &BTreeSet<K>,
        was_used: &mut BTreeMap<K, bool>,
    ) {
        for key in before.difference(after) {
            was_used.entry(*key).or_insert(true);
            match self.0.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.0.remove(key);
                }
            }
        }

        for key in after.difference(before) {
            was_used.entry(*key).or_insert(self.contains(key));
            self.add(*key);
        }
    }
}
