//! Size classes.

use std::alloc::Layout;

/// The alignment of every block.
pub(crate) const ALIGNMENT: usize = 16;

/// Above 256 bytes, each size is the largest of which a certain number fits into a slab of 4 KiB.
const SIZES: [u16; 23] = [
    16, 32, 48, 64, 80, 96, 112, 128, 144, 160, 176, 192, 224, 256, 288, 336, 400, 448, 496, 576, 672, 800,
    1008,
];
const SIZE_MAX: usize = SIZES[Class::COUNT - 1] as usize;

/// The index in `SIZES` for each size, in units of `ALIGNMENT`.
const INDICES: [u8; SIZE_MAX / ALIGNMENT + 1] = {
    let mut indices = [0; _];
    let mut index = 0;
    let mut units = 0;
    while units < indices.len() {
        if units * ALIGNMENT > SIZES[index] as usize {
            index += 1;
        }
        indices[units] = index as u8;
        units += 1;
    }
    indices
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Class(u8);

impl Class {
    pub(crate) const COUNT: usize = SIZES.len();

    /// The smallest class for a layout. `None` if its size or alignment is too large for all.
    #[inline]
    pub(crate) fn of(layout: Layout) -> Option<Self> {
        if layout.size() > SIZE_MAX || layout.align() > ALIGNMENT {
            return None;
        }
        Some(Self(INDICES[layout.size().div_ceil(ALIGNMENT)]))
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT as u8).map(Self)
    }

    #[inline]
    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }

    pub(crate) fn size(self) -> usize {
        usize::from(SIZES[self.index()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_has_the_smallest_class_that_fits() {
        for size in 1..=2 * SIZE_MAX {
            let layout = Layout::from_size_align(size, 1).unwrap();
            let smallest = Class::all().find(|class| class.size() >= size);
            assert_eq!(Class::of(layout), smallest, "{size}");
        }
    }

    #[test]
    fn all_blocks_are_aligned() {
        assert!(Class::all().all(|class| class.size() % ALIGNMENT == 0));
        assert_eq!(Class::of(Layout::from_size_align(32, 32).unwrap()), None);
    }
}
