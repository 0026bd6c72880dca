//! An ordered map that is small while it has few entries.
//!
//! Most nodes of a set of fields have one or two children, for which a `BTreeMap` would allocate 720 bytes.

use std::collections::BTreeMap;

/// More entries are kept in a tree, where an insertion does not move them all.
const SMALL_MAX: usize = 64;

#[derive(Debug, Clone)]
pub(super) struct Children<K, V> {
    /// Sorted by key. Empty while `large` is in use.
    small: Vec<(K, V)>,
    large: BTreeMap<K, V>,
}

impl<K, V> Default for Children<K, V> {
    fn default() -> Self {
        Self {
            small: Vec::new(),
            large: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, V: Default> Children<K, V> {
    pub(super) fn is_empty(&self) -> bool {
        self.small.is_empty() && self.large.is_empty()
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        match self.position(key) {
            Ok(index) => Some(&self.small[index].1),
            Err(_) => self.large.get(key),
        }
    }

    /// The value of a key, which is added if it is missing.
    pub(super) fn get_or_default(&mut self, key: &K) -> &mut V {
        if self.get(key).is_none() {
            self.insert(key.clone(), V::default());
        }

        match (self.position(key), self.large.get_mut(key)) {
            (Ok(index), _) => &mut self.small[index].1,
            (Err(_), Some(value)) => value,
            (Err(_), None) => unreachable!("invariant: the key was just added"),
        }
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        if self.small.len() == SMALL_MAX {
            self.large = std::mem::take(&mut self.small).into_iter().collect();
        }

        if !self.large.is_empty() {
            self.large.insert(key, value);
            return;
        }

        match self.position(&key) {
            Ok(index) => self.small[index].1 = value,
            Err(index) => {
                // A `Vec` would start with room for four.
                if self.small.is_empty() {
                    self.small.reserve_exact(1);
                }
                self.small.insert(index, (key, value));
            }
        }
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.small.retain_mut(|(key, value)| keep(key, value));
        self.large.retain(keep);
    }

    fn position(&self, key: &K) -> Result<usize, usize> {
        // Keys are mostly added in order.
        if self.small.last().is_none_or(|(last, _)| last < key) {
            return Err(self.small.len());
        }

        self.small.binary_search_by(|(existing, _)| existing.cmp(key))
    }
}

impl<K, V> Children<K, V> {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.small
            .iter()
            .map(|(key, value)| (key, value))
            .chain(&self.large)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.small
            .iter_mut()
            .map(|(key, value)| (&*key, value))
            .chain(&mut self.large)
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        self.small.into_iter().chain(self.large)
    }
}

impl<K: Ord + Clone, V: Default> FromIterator<(K, V)> for Children<K, V> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> Self {
        let mut children = Self::default();
        for (key, value) in entries {
            children.insert(key, value);
        }
        children
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Children<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for Children<K, V> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_tree(
            entries in prop::collection::vec((0..100_u8, 0..9_u32, any::<bool>()), 0..200),
        ) {
            let mut children = Children::default();
            let mut tree = BTreeMap::new();
            for (key, value, replaces) in entries {
                if replaces {
                    children.insert(key, value);
                    tree.insert(key, value);
                } else {
                    *children.get_or_default(&key) += value;
                    *tree.entry(key).or_default() += value;
                }
            }

            prop_assert!(children.iter().eq(tree.iter()));
            prop_assert!((0..100).all(|key| children.get(&key) == tree.get(&key)));
        }
    }
}
