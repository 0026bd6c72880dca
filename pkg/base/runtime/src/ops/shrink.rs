//! Shrinks hash tables, which otherwise keep their largest capacity. State that grows with the number of
//! objects or clients either uses B-trees, or calls [`Shrink::shrink_if_sparse`] after removals.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash};

/// Smaller tables are left alone, so that one that is often empty does not allocate each time.
const CAPACITY_MIN: usize = 64;

pub trait Shrink {
    /// Frees unused capacity if less than a quarter is in use. The amortized cost of a removal stays
    /// constant.
    fn shrink_if_sparse(&mut self);
}

impl<K: Eq + Hash, V, S: BuildHasher> Shrink for HashMap<K, V, S> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(self.len() * 2);
        }
    }
}

impl<K: Eq + Hash, S: BuildHasher> Shrink for HashSet<K, S> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(self.len() * 2);
        }
    }
}

fn is_sparse(length: usize, capacity: usize) -> bool {
    capacity > CAPACITY_MIN && length < capacity / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_follows_removals_in_few_steps() {
        let mut set: HashSet<u32> = (0..10_000).collect();
        let mut reallocations = 0;
        for number in 0..10_000 {
            set.remove(&number);
            let before = set.capacity();
            set.shrink_if_sparse();
            reallocations += usize::from(set.capacity() != before);
        }
        assert!(set.capacity() <= CAPACITY_MIN);
        assert!(reallocations < 20, "{reallocations}");
    }
}
