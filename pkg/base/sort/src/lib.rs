//! A stable sort whose machine code is shared by all element types.
//!
//! The sorts of the standard library are compiled again for each element type and comparison, at about 5 kB
//! each. These methods sort a vector of indices through a `dyn` comparison, and then permute the slice. That
//! costs one allocation, and an indirect call per comparison, so hot paths keep the standard sorts.

use std::cmp::Ordering;

/// Equivalents of the stable sorts of slices.
pub trait CompactSort<T> {
    /// Like [`slice::sort_by`].
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like [`slice::sort`].
    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if len < 2 {
        return Vec::new();
    }
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the element at `order[i]` to position `i`, by following each cycle of the permutation once.
#[inline(never)]
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            // A finished position points to itself.
            let source = std::mem::replace(&mut order[position], position);
            if source == start || source == position {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The keys repeat, so the second fields show whether the sort is stable.
        #[test]
        fn sorts_like_the_standard_library(items in vec((0..8_u8, any::<u16>()), 0..200)) {
            let mut actual = items.clone();
            let mut expected = items;

            actual.compact_sort_by_key(|&(key, _)| key);
            expected.sort_by_key(|&(key, _)| key);
            prop_assert_eq!(&actual, &expected);

            actual.compact_sort();
            expected.sort();
            prop_assert_eq!(actual, expected);
        }
    }
}
