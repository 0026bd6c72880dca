//! Deprecated wrappers around the stable sorts of slices.

#![expect(deprecated, reason = "implements the deprecated trait")]

use std::cmp::Ordering;

/// Equivalents of the stable sorts of slices.
#[deprecated = "use `sort`, `sort_by` or `sort_by_key`"]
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
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering) {
        self.sort_by(compare);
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
