//! A compact set of numbers below a fixed size that finds a free number fast.
//!
//! Up to [`DENSE_MAX`] it is a bitmap (128 KiB for a /12 of service addresses), searched 64 numbers at a
//! time. Larger ranges (IPv6) are hash sets: they never fill up, so probing finds a free number at once.

use std::collections::HashSet;
use std::ops::Range;

/// The largest bitmap.
const DENSE_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Slots {
    size: u64,
    allocated: u64,
    set: Set,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Set {
    Dense(Vec<u64>),
    Sparse(HashSet<u64>),
}

impl Slots {
    pub(crate) fn new(size: u64) -> Self {
        let words = usize::try_from(size.div_ceil(64)).unwrap_or(usize::MAX);
        let set = if size <= DENSE_MAX {
            Set::Dense(vec![0; words])
        } else {
            Set::Sparse(HashSet::new())
        };
        Self {
            size,
            allocated: 0,
            set,
        }
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        match &self.set {
            Set::Dense(words) => words
                .get(word_of(number))
                .is_some_and(|word| word & bit_of(number) != 0),
            Set::Sparse(allocated) => allocated.contains(&number),
        }
    }

    /// Marks a number as allocated. Returns false if it was already allocated, or is out of range.
    pub(crate) fn insert(&mut self, number: u64) -> bool {
        if number >= self.size || self.contains(number) {
            return false;
        }

        match &mut self.set {
            Set::Dense(words) => {
                if let Some(word) = words.get_mut(word_of(number)) {
                    *word |= bit_of(number);
                }
            }
            Set::Sparse(allocated) => {
                allocated.insert(number);
            }
        }

        self.allocated += 1;
        true
    }

    /// Frees a number. Returns false if it was already free.
    pub(crate) fn remove(&mut self, number: u64) -> bool {
        if !self.contains(number) {
            return false;
        }

        match &mut self.set {
            Set::Dense(words) => {
                if let Some(word) = words.get_mut(word_of(number)) {
                    *word &= !bit_of(number);
                }
            }
            Set::Sparse(allocated) => {
                allocated.remove(&number);
            }
        }

        self.allocated -= 1;
        true
    }

    pub(crate) fn allocated(&self) -> u64 {
        self.allocated
    }

    /// The first free number of the band from `start` on, wrapping around at its end.
    pub(crate) fn free_from(&self, band: &Range<u64>, start: u64) -> Option<u64> {
        self.free_within(start..band.end)
            .or_else(|| self.free_within(band.start..start.min(band.end)))
    }

    fn free_within(&self, mut band: Range<u64>) -> Option<u64> {
        let words = match &self.set {
            Set::Sparse(allocated) => return band.find(|number| !allocated.contains(number)),
            Set::Dense(words) => words,
        };

        while band.start < band.end {
            let below = bit_of(band.start) - 1;
            let word = words.get(word_of(band.start)).copied().unwrap_or(u64::MAX) | below;
            if word != u64::MAX {
                let found = band.start / 64 * 64 + u64::from(word.trailing_ones());
                return if found < band.end { Some(found) } else { None };
            }

            band.start = (band.start / 64 + 1) * 64;
        }
        None
    }
}

fn word_of(number: u64) -> usize {
    usize::try_from(number / 64).unwrap_or(usize::MAX)
}

fn bit_of(number: u64) -> u64 {
    1 << (number % 64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_full_band_has_no_free_number() {
        let mut slots = Slots::new(130);
        for number in 0..130 {
            assert_eq!(slots.free_from(&(0..130), number), Some(number));
            assert!(slots.insert(number));
            assert!(!slots.insert(number));
        }

        assert_eq!(slots.free_from(&(0..130), 7), None);

        assert!(slots.remove(5));
        assert!(!slots.remove(5));
        assert_eq!(slots.free_from(&(0..130), 7), Some(5));
        assert_eq!(slots.free_from(&(6..130), 7), None);
        assert!(!slots.insert(130));
    }

    proptest! {
        #[test]
        fn both_forms_find_the_same_pods(
            allocated in proptest::collection::hash_set(0u64..300, 0..300),
            start in 0u64..300, from in 0u64..300, length in 0u64..300,
        ) {
            let band = from..(from + length).min(300);
            let mut dense = Slots::new(300);
            let mut sparse = Slots { size: 300, allocated: 0, set: Set::Sparse(HashSet::new()) };

            for number in &allocated {
                dense.insert(*number);
                sparse.insert(*number);
            }

            let start = start.clamp(band.start, band.end);
            let naive = (start..band.end).chain(band.start..start).find(|n| !allocated.contains(n));

            prop_assert_eq!(dense.free_from(&band, start), naive);
            prop_assert_eq!(sparse.free_from(&band, start), naive);
            prop_assert_eq!(dense.allocated(), allocated.len() as u64);
        }
    }
}
