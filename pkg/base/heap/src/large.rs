//! Blocks that are too large for a slab. They come from the C library, which must never split off a small chunk.
//!
//! glibc puts free chunks of up to 1,032 bytes into a cache of the thread that frees them (tcache), 448 at
//! most. No later request is small enough to take them out again, malloc_trim(3) skips them, and each keeps its
//! page resident. They result from small requests, and from the remainders of realloc(3) and memalign(3).

use std::ptr;

/// The smallest request that bypasses the thread's cache.
const SIZE_MIN: usize = 1033;
/// From this size on, a block is mapped separately (`svcnet_netlink::memory::configure_allocator`), so that
/// realloc(3) moves its pages instead of copying them.
const MAPPED_SIZE_MIN: usize = 512 << 10;

/// Null if there is no memory.
pub(crate) fn allocate(size: usize) -> *mut u8 {
    // SAFETY: malloc(3) accepts any size.
    unsafe { libc::malloc(size.max(SIZE_MIN)).cast() }
}

/// Unlike clearing a block, this does not touch fresh pages.
pub(crate) fn allocate_zeroed(size: usize) -> *mut u8 {
    // SAFETY: calloc(3) accepts any size.
    unsafe { libc::calloc(size.max(SIZE_MIN), 1).cast() }
}

/// # Safety
///
/// The block must come from this module, and must not be used any more.
pub(crate) unsafe fn free(block: *mut u8) {
    // SAFETY: guaranteed by the caller.
    unsafe { libc::free(block.cast()) };
}

/// Null if there is no memory, in which case the block is unchanged.
///
/// # Safety
///
/// The block must come from this module with `size`. After a success, it must not be used any more.
pub(crate) unsafe fn resize(block: *mut u8, size: usize, new_size: usize) -> *mut u8 {
    let kept = size.min(new_size);
    if kept >= MAPPED_SIZE_MIN {
        // SAFETY: guaranteed by the caller.
        return unsafe { libc::realloc(block.cast(), new_size).cast() };
    }

    let new_block = allocate(new_size);
    if !new_block.is_null() {
        // SAFETY: both blocks have at least the copied size, and do not overlap.
        unsafe {
            ptr::copy_nonoverlapping(block, new_block, kept);
            free(block);
        }
    }
    new_block
}
