//! Caches of free blocks, which spare most calls the lock of the slabs.
//!
//! No thread waits for a cache. Each keeps using one until it finds it busy, and then moves to that of its
//! current core. So threads that run at the same time soon have different caches.

use std::cell::{Cell, UnsafeCell};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::class::Class;
use crate::list::FreeList;
use crate::slabs;

/// On a larger machine, cores share caches.
const CACHE_COUNT: usize = 64;
/// The number of blocks that a cache takes from the slabs or returns to them at once.
const BATCH: usize = 32;
/// The most blocks of one class in a cache. All classes together can hold 900 KB.
const BLOCKS_MAX: usize = 4 * BATCH;

static CACHES: [Cache; CACHE_COUNT] = [const { Cache::new() }; CACHE_COUNT];

thread_local! {
    /// The index of this thread's cache. It has no destructor, so it is usable while the thread exits.
    static CURRENT: Cell<usize> = const { Cell::new(0) };
}

type Lists = [FreeList; Class::COUNT];

/// Aligned so that two caches never share a cache line.
#[repr(align(128))]
struct Cache {
    /// A lock that is released with a plain store, unlike a `Mutex`, which must check for waiters.
    is_busy: AtomicBool,
    lists: UnsafeCell<Lists>,
}

// SAFETY: only the thread that has set `is_busy` accesses the lists.
unsafe impl Sync for Cache {}

impl Cache {
    const fn new() -> Self {
        Self {
            is_busy: AtomicBool::new(false),
            lists: UnsafeCell::new([const { FreeList::new() }; Class::COUNT]),
        }
    }

    /// Calls `action`, unless another thread is using the cache.
    #[inline]
    fn try_with<T>(&self, action: impl FnOnce(&mut Lists) -> T) -> Option<T> {
        if self.is_busy.swap(true, Ordering::Acquire) {
            return None;
        }

        // SAFETY: this thread has set `is_busy`.
        let result = action(unsafe { &mut *self.lists.get() });
        self.is_busy.store(false, Ordering::Release);
        Some(result)
    }
}

/// `None` if the kernel has no memory.
#[inline]
pub(crate) fn allocate(class: Class) -> Option<NonNull<u8>> {
    let cached = current().try_with(|lists| {
        let list = &mut lists[class.index()];
        if list.len() == 0 {
            refill(class, list);
        }
        list.pop()
    });
    cached.unwrap_or_else(|| allocate_uncached(class))
}

/// # Safety
///
/// The block must come from `allocate` with the same class, must have the provenance of its chunk, and must
/// not be used any more.
#[inline]
pub(crate) unsafe fn free(class: Class, block: NonNull<u8>) {
    let cached = current().try_with(|lists| {
        let list = &mut lists[class.index()];
        if list.len() == BLOCKS_MAX {
            flush(class, list, BATCH);
        }
        // SAFETY: the block is unused, and every class has room for a pointer.
        unsafe { list.push(block) };
    });

    if cached.is_none() {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { free_uncached(class, block) };
    }
}

/// Returns the blocks of all caches that are not busy to their slabs.
pub(crate) fn flush_all() {
    for cache in &CACHES {
        cache.try_with(|lists| {
            for class in Class::all() {
                let list = &mut lists[class.index()];
                if list.len() > 0 {
                    flush(class, list, BLOCKS_MAX);
                }
            }
        });
    }
}

#[inline]
fn current() -> &'static Cache {
    &CACHES[CURRENT.get() % CACHE_COUNT]
}

fn move_to_current_core() {
    // SAFETY: sched_getcpu(3) takes no arguments.
    let core = unsafe { libc::sched_getcpu() };
    CURRENT.set(usize::try_from(core).unwrap_or(0));
}

#[cold]
#[inline(never)]
fn allocate_uncached(class: Class) -> Option<NonNull<u8>> {
    move_to_current_core();
    slabs::lock().allocate(class)
}

/// # Safety
///
/// As for [`free`].
#[cold]
#[inline(never)]
unsafe fn free_uncached(class: Class, block: NonNull<u8>) {
    move_to_current_core();
    // SAFETY: the caller's guarantees are passed on.
    unsafe { slabs::lock().free(class, block) };
}

#[inline(never)]
fn refill(class: Class, list: &mut FreeList) {
    let mut slabs = slabs::lock();
    for _ in 0..BATCH {
        let Some(block) = slabs.allocate(class) else {
            return;
        };
        // SAFETY: the block is unused, and every class has room for a pointer.
        unsafe { list.push(block) };
    }
}

/// Returns up to `count` blocks from a cache's list for `class`.
#[inline(never)]
fn flush(class: Class, list: &mut FreeList, count: usize) {
    let mut slabs = slabs::lock();
    for _ in 0..count {
        let Some(block) = list.pop() else {
            return;
        };
        // SAFETY: the list holds only unused blocks of this class.
        unsafe { slabs.free(class, block) };
    }
}
