//! Tracks which entries of a table have changed since they were last read.

use std::collections::BTreeSet;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum StaleKeys<K> {
    /// The reader must compare the whole table.
    #[default]
    All,
    Only(BTreeSet<K>),
}

impl<K: Ord> StaleKeys<K> {
    /// Marks an entry of a table that has `table_length` entries. The keys of deleted entries would
    /// accumulate while the reader is blocked, so the set never grows much larger than the table.
    pub(super) fn insert(&mut self, key: K, table_length: usize) {
        let Self::Only(keys) = self else { return };
        if keys.len() > table_length {
            *self = Self::All;
        } else {
            keys.insert(key);
        }
    }

    /// Returns the marks, and clears them.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::Only(BTreeSet::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_are_bounded_by_the_table() {
        let mut stale = StaleKeys::default();
        assert_eq!(stale.take(), StaleKeys::All);

        stale.insert(1, 0);
        assert_eq!(stale.take(), StaleKeys::Only([1].into()));

        for key in 0..10 {
            stale.insert(key, 3);
        }
        assert_eq!(stale.take(), StaleKeys::All);
    }
}
