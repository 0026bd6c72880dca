//! Timers for the keys of a controller.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

/// At most one deadline of type `T` for each key.
#[derive(Debug)]
pub struct Deadlines<K, T> {
    by_key: BTreeMap<K, T>,
    by_time: BTreeSet<(T, K)>,
}

impl<K, T> Default for Deadlines<K, T> {
    fn default() -> Self {
        Self {
            by_key: BTreeMap::new(),
            by_time: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Ord + Hash, T: Copy + Ord> Deadlines<K, T> {
    /// Replaces the deadline of a key. `None` cancels it.
    pub fn set(&mut self, key: &K, deadline: Option<T>) {
        if let Some((key, old)) = self.by_key.remove_entry(key) {
            self.by_time.remove(&(old, key));
        }
        if let Some(deadline) = deadline {
            self.by_key.insert(key.clone(), deadline);
            self.by_time.insert((deadline, key.clone()));
        }
    }

    pub fn earliest(&self) -> Option<T> {
        self.by_time.first().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns a key whose deadline has passed.
    pub fn pop_due(&mut self, now: T) -> Option<K> {
        if self.earliest()? > now {
            return None;
        }

        let (_, key) = self.by_time.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }
}
