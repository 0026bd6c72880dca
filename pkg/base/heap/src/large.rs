//! Blocks that are too large for a slab. They come from the C library, and the largest from the kernel.
//!
//! The C library must never split off a small chunk. glibc puts free chunks of up to 1,032 bytes into a cache
//! of the thread that frees them (tcache), 448 at most. No later request is small enough to take them out
//! again, malloc_trim(3) skips them, and each keeps its page resident. They result from small requests, and
//! from the remainders of realloc(3) and memalign(3).

use std::ptr;

use crate::class::ALIGNMENT;

/// The smallest request that bypasses the thread's cache.
const SIZE_MIN: usize = 1033;
/// From this size on, a block is a mapping of its own. glibc would prefer a gap in its heap, and calloc(3)
/// would then write to every page. sled has 27 MB of zeroed blocks of this size or more, which it hardly
/// uses.
const MAPPED_SIZE_MIN: usize = 512 << 10;

const _: () = assert!(align_of::<libc::max_align_t>() >= ALIGNMENT);

/// Null if there is no memory.
pub(crate) fn allocate(size: usize) -> *mut u8 {
    if size >= MAPPED_SIZE_MIN {
        return map(size);
    }

    // SAFETY: malloc(3) accepts any size.
    unsafe { libc::malloc(size.max(SIZE_MIN)).cast() }
}

/// Null if there is no memory.
pub(crate) fn allocate_zeroed(size: usize) -> *mut u8 {
    if size >= MAPPED_SIZE_MIN {
        return map(size);
    }

    // SAFETY: calloc(3) accepts any size.
    unsafe { libc::calloc(size.max(SIZE_MIN), 1).cast() }
}

/// # Safety
///
/// The block must come from this module with `size`, and must not be used any more.
pub(crate) unsafe fn free(block: *mut u8, size: usize) {
    // SAFETY: the size tells where the block came from.
    unsafe {
        if size >= MAPPED_SIZE_MIN {
            libc::munmap(block.cast(), size);
        } else {
            libc::free(block.cast());
        }
    }
}

/// Null if there is no memory, in which case the block is unchanged.
///
/// # Safety
///
/// The block must come from this module with `size`. After a success, it must not be used any more.
pub(crate) unsafe fn resize(block: *mut u8, size: usize, new_size: usize) -> *mut u8 {
    let kept = size.min(new_size);
    if kept >= MAPPED_SIZE_MIN {
        // SAFETY: the block is a mapping of this size.
        return null_if_failed(unsafe { libc::mremap(block.cast(), size, new_size, libc::MREMAP_MAYMOVE) });
    }

    let new_block = allocate(new_size);
    if !new_block.is_null() {
        // SAFETY: both blocks have at least the copied size, and do not overlap.
        unsafe {
            ptr::copy_nonoverlapping(block, new_block, kept);
            free(block, size);
        }
    }
    new_block
}

/// Maps zeroed memory. Null if there is none.
pub(crate) fn map(size: usize) -> *mut u8 {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: a new mapping at an address of the kernel's choice affects no other memory.
    null_if_failed(unsafe { libc::mmap(ptr::null_mut(), size, protection, flags, -1, 0) })
}

fn null_if_failed(mapping: *mut libc::c_void) -> *mut u8 {
    if mapping == libc::MAP_FAILED {
        ptr::null_mut()
    } else {
        mapping.cast()
    }
}
