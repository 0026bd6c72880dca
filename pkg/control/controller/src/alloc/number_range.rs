//! Allocates the numbers of a range, each once. The lower band is for requests of specific numbers, the upper
//! band for all others (KEP-3070, KEP-3668).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::slots::Slots;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AllocationError {
    OutOfRange,
    AlreadyAllocated,
    Full,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NumberRange {
    band_static: Range<u64>,
    band_dynamic: Range<u64>,
    slots: Slots,
    /// The numbers that are assigned only if a Service requests them explicitly.
    reserved: BTreeSet<u64>,
    /// For each number that several stored objects share, the count of holders beyond the first.
    shared: BTreeMap<u64, u32>,
}

impl NumberRange {
    pub(super) fn new(numbers: Range<u64>, split: u64, reserved: impl IntoIterator<Item = u64>) -> Self {
        let split = split.clamp(numbers.start, numbers.end);
        Self {
            slots: Slots::new(numbers.end),
            band_static: numbers.start..split,
            band_dynamic: split..numbers.end,
            reserved: reserved.into_iter().collect(),
            shared: BTreeMap::new(),
        }
    }

    pub(super) fn reserve(&mut self, reserved: BTreeSet<u64>) {
        self.reserved = reserved;
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        (self.band_static.start..self.band_dynamic.end).contains(&number)
    }

    pub(super) fn allocate(&mut self, number: u64) -> Result<(), AllocationError> {
        if !self.contains(number) {
            return Err(AllocationError::OutOfRange);
        }
        if self.slots.insert(number) {
            Ok(())
        } else {
            Err(AllocationError::AlreadyAllocated)
        }
    }

    /// Allocates any number. The search starts at `random`, in the upper band first.
    pub(super) fn allocate_next(&mut self, random: u64) -> Result<u64, AllocationError> {
        let found = self
            .search(&self.band_dynamic, random)
            .or_else(|| self.search(&self.band_static, 0))
            .ok_or(AllocationError::Full)?;
        self.slots.insert(found);
        Ok(found)
    }

    fn search(&self, band: &Range<u64>, random: u64) -> Option<u64> {
        let length = band.end - band.start;
        if length == 0 {
            return None;
        }

        let mut start = band.start + random % length;
        // Each iteration finds a number or skips a reserved one.
        for _ in 0..=self.reserved.len() {
            let found = self.slots.free_from(band, start)?;
            if !self.reserved.contains(&found) {
                return Some(found);
            }
            start = if found + 1 < band.end {
                found + 1
            } else {
                band.start
            };
        }

        None
    }

    /// Marks the number of a stored object as allocated. Returns false if it was already allocated.
    pub(super) fn restore(&mut self, number: u64) -> bool {
        let was_free = self.slots.insert(number);
        if !was_free {
            *self.shared.entry(number).or_default() += 1;
        }
        was_free
    }

    pub(super) fn release(&mut self, number: u64) {
        match self.shared.get_mut(&number) {
            Some(surplus) if *surplus > 1 => *surplus -= 1,
            Some(_) => {
                self.shared.remove(&number);
            }
            None => {
                self.slots.remove(number);
            }
        }
    }

    /// Applies a change by another server. Idempotent.
    pub(super) fn observe(&mut self, number: u64, is_allocated: bool) {
        if is_allocated {
            self.slots.insert(number);
        } else {
            self.shared.remove(&number);
            self.slots.remove(number);
        }
    }

    pub(super) fn allocated(&self) -> u64 {
        self.slots.allocated()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_lower_band_is_used_when_the_upper_one_is_full() {
        let mut range = NumberRange::new(10..20, 15, [16]);

        let assigned: Vec<u64> = (0..9).map(|_| range.allocate_next(3).unwrap()).collect();
        assert_eq!(assigned, [18, 19, 15, 17, 10, 11, 12, 13, 14]);
        assert_eq!(range.allocate_next(0), Err(AllocationError::Full));

        assert_eq!(range.allocate(16), Ok(()));
        assert_eq!(range.allocate(16), Err(AllocationError::AlreadyAllocated));
        assert_eq!(range.allocate(20), Err(AllocationError::OutOfRange));
        assert_eq!(range.allocate(9), Err(AllocationError::OutOfRange));
    }

    #[test]
    fn a_shared_number_is_free_after_both_releases() {
        let mut range = NumberRange::new(0..4, 0, []);
        assert!(range.restore(1));
        assert!(!range.restore(1));

        range.release(1);
        assert_eq!(range.allocate(1), Err(AllocationError::AlreadyAllocated));

        range.release(1);
        assert_eq!(range.allocate(1), Ok(()));
    }

    proptest! {
        #[test]
        fn no_number_is_allocated_twice(
            steps in proptest::collection::vec((any::<bool>(), any::<u64>()), 0..200),
        ) {
            let mut range = NumberRange::new(1..40, 9, [20]);
            let mut allocated: Vec<u64> = Vec::new();

            for (is_allocation, random) in steps {
                if is_allocation {
                    match range.allocate_next(random) {
                        Ok(number) => {
                            prop_assert!(!allocated.contains(&number));
                            prop_assert!((1..40).contains(&number));
                            prop_assert_ne!(number, 20);
                            allocated.push(number);
                        }
                        Err(error) => {
                            prop_assert_eq!(error, AllocationError::Full);
                            prop_assert_eq!(allocated.len(), 38);
                        }
                    }
                } else if !allocated.is_empty() {
                    let index = usize::try_from(random % allocated.len() as u64).unwrap();
                    range.release(allocated.swap_remove(index));
                }

                prop_assert_eq!(range.allocated(), allocated.len() as u64);
            }
        }
    }
}
