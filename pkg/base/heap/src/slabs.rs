//! Slabs: pages of blocks of one size class.
//!
//! The slabs of a class that have both used and free blocks are in a doubly linked list. A full slab is in no
//! list, and an empty one becomes an unused page at once. A slab joins its list at the front, when it is
//! nearly full, and blocks are taken from the front. So the sparse slabs at the back get time to drain.
//! After many blocks were freed, that order is lost, and [`Slabs::sort`] restores it.

use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::class::{ALIGNMENT, Class};
use crate::list::FreeList;
use crate::pages::{self, Page, Pages};

static SLABS: Mutex<Slabs> = Mutex::new(Slabs::new());

/// On Linux, a `Mutex` is a futex, and does not allocate.
pub(crate) fn lock() -> MutexGuard<'static, Slabs> {
    if let Ok(slabs) = SLABS.try_lock() {
        return slabs;
    }

    // Waiting can set errno, which free(3) must preserve.
    // SAFETY: the location belongs to this thread.
    unsafe {
        let errno = *libc::__errno_location();
        let slabs = SLABS.lock().unwrap_or_else(PoisonError::into_inner);
        *libc::__errno_location() = errno;
        slabs
    }
}

/// The start of a slab. The blocks follow it.
struct Header {
    free: FreeList,
    previous: Option<NonNull<Header>>,
    next: Option<NonNull<Header>>,
}

const _: () = assert!(size_of::<Header>().is_multiple_of(ALIGNMENT));

pub(crate) struct Slabs {
    /// The first partly used slab of each class.
    partial: [Option<NonNull<Header>>; Class::COUNT],
    pub(crate) pages: Pages,
    allocated_bytes: usize,
}

// SAFETY: the value owns the headers of its slabs, which are not tied to a thread.
unsafe impl Send for Slabs {}

impl Slabs {
    const fn new() -> Self {
        Self {
            partial: [None; Class::COUNT],
            pages: Pages::new(),
            allocated_bytes: 0,
        }
    }

    pub(crate) fn allocated_bytes(&self) -> usize {
        self.allocated_bytes
    }

    /// `None` if the kernel has no memory.
    pub(crate) fn allocate(&mut self, class: Class) -> Option<NonNull<u8>> {
        let mut slab = match self.partial[class.index()] {
            Some(slab) => slab,
            None => self.add_slab(class)?,
        };

        // SAFETY: the slab is in the list of its class, and `self` is borrowed exclusively.
        unsafe {
            let block = slab.as_mut().free.pop()?;
            if slab.as_ref().free.len() == 0 {
                self.unlink(class, slab);
            }
            self.allocated_bytes += class.size();
            Some(block)
        }
    }

    /// # Safety
    ///
    /// The block must come from `allocate` with the same class, must have the provenance of its chunk, and
    /// must not be used any more.
    pub(crate) unsafe fn free(&mut self, class: Class, block: NonNull<u8>) {
        self.allocated_bytes -= class.size();

        // SAFETY: a slab is an aligned page, and exists until its last block is freed. It is in the list
        // of its class exactly if it has free blocks.
        unsafe {
            let offset = block.addr().get() & (pages::size() - 1);
            let mut slab = block.sub(offset).cast::<Header>();
            slab.as_mut().free.push(block);

            let free_count = slab.as_ref().free.len();
            if free_count == 1 {
                self.link(class, slab);
            } else if size_of::<Header>() + (free_count + 1) * class.size() > pages::size() {
                // There is no room for a block other than the free ones.
                self.unlink(class, slab);
                self.pages.put_resident(Page::from_raw(slab.cast()));
            }
        }
    }

    /// Orders the partly used slabs of a class roughly by their number of used blocks, the fullest first.
    pub(crate) fn sort(&mut self, class: Class) {
        const BUCKET_COUNT: usize = 16;

        let mut buckets: [Option<NonNull<Header>>; BUCKET_COUNT] = [None; BUCKET_COUNT];
        let mut unsorted = self.partial[class.index()].take();

        // SAFETY: all these slabs exist, and `self` is borrowed exclusively. Each is in one bucket, which is
        // linked through `next`, until it is in the list of its class again.
        unsafe {
            while let Some(mut slab) = unsorted {
                let free_bytes = slab.as_ref().free.len() * class.size();
                let bucket = &mut buckets[free_bytes * BUCKET_COUNT / pages::size()];
                unsorted = slab.as_ref().next;
                slab.as_mut().next = bucket.replace(slab);
            }

            for mut bucket in buckets.into_iter().rev() {
                while let Some(slab) = bucket {
                    bucket = slab.as_ref().next;
                    self.link(class, slab);
                }
            }
        }
    }

    fn add_slab(&mut self, class: Class) -> Option<NonNull<Header>> {
        let start = self.pages.take()?.into_raw();
        let capacity = (pages::size() - size_of::<Header>()) / class.size();

        // SAFETY: the page is unused, and has room for the header and the blocks, which are all aligned.
        unsafe {
            let mut free = FreeList::new();
            for index in 0..capacity {
                free.push(start.add(size_of::<Header>() + index * class.size()));
            }

            let slab = start.cast::<Header>();
            slab.write(Header {
                free,
                previous: None,
                next: None,
            });
            self.link(class, slab);
            Some(slab)
        }
    }

    /// # Safety
    ///
    /// The slab must have this class, and must be in no list.
    unsafe fn link(&mut self, class: Class, mut slab: NonNull<Header>) {
        let next = self.partial[class.index()].replace(slab);

        // SAFETY: both slabs exist, and `self` is borrowed exclusively.
        unsafe {
            slab.as_mut().previous = None;
            slab.as_mut().next = next;
            if let Some(mut next) = next {
                next.as_mut().previous = Some(slab);
            }
        }
    }

    /// # Safety
    ///
    /// The slab must be in the list of this class.
    unsafe fn unlink(&mut self, class: Class, slab: NonNull<Header>) {
        // SAFETY: all slabs in a list exist, and `self` is borrowed exclusively.
        unsafe {
            let Header { previous, next, .. } = *slab.as_ref();
            match previous {
                Some(mut previous) => previous.as_mut().next = next,
                None => self.partial[class.index()] = next,
            }
            if let Some(mut next) = next {
                next.as_mut().previous = previous;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::Layout;

    use super::*;

    #[test]
    fn after_sorting_the_fullest_slab_is_used_first() {
        let class = Class::of(Layout::new::<[u8; 256]>()).unwrap();
        let capacity = (pages::size() - size_of::<Header>()) / class.size();
        let mut slabs = Slabs::new();
        let blocks: Vec<_> = (0..3 * capacity)
            .map(|_| slabs.allocate(class).unwrap())
            .collect();

        // The slab that gets its first free block last is at the front.
        for (slab, freed) in blocks.chunks(capacity).zip([1, capacity / 2, capacity - 1]) {
            for &block in &slab[..freed] {
                // SAFETY: the block is from this class, and is freed once.
                unsafe { slabs.free(class, block) };
            }
        }

        slabs.sort(class);

        assert_eq!(slabs.allocate(class), Some(blocks[0]));
        assert!(blocks[capacity..2 * capacity].contains(&slabs.allocate(class).unwrap()));
    }
}
