//! svcnet's allocator, which is that of the C library. `svcnet_netlink::memory` configures it.
//!
//! glibc reads the page size at run time, protects its free lists, and can return any free page to the
//! kernel, whichever thread has used it. test/bench/README.md compares it with mimalloc and jemalloc.

#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::{GlobalAlloc, Layout, System};

/// The allocator, for `#[global_allocator]`. All its values share one heap.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Allocator;

impl Allocator {
    pub const fn new() -> Self {
        Self
    }
}

// SAFETY: every call is forwarded to the same allocator.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller's guarantees are passed on.
        unsafe { System.realloc(block, layout, new_size) }
    }
}

/// The size of all blocks that are in use or cached, without separately mapped ones. Zero if the C library
/// does not report it. This visits every free block, which takes some milliseconds in a large heap.
pub fn allocated_bytes() -> usize {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: mallinfo2(3) takes no pointers, and reads each arena under its lock.
        unsafe { libc::mallinfo2() }.uordblks
    }
    #[cfg(not(target_env = "gnu"))]
    0
}

/// Returns free pages to the kernel. It locks one arena at a time.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) is thread-safe and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
