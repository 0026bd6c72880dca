//! An allocator for small blocks that returns every empty page to the kernel.
//!
//! Nearly all of svcnet's allocations are strings and nodes of JSON trees, and most live for one request. In
//! glibc's heap, they take a third of a busy server's CPU time, and the few that survive keep the pages
//! between them resident. mimalloc is fast, but keeps 64 KiB for each size and thread, which doubled the
//! server's memory after churn. jemalloc needs `make`, and snmalloc a C++ compiler.
//!
//! - A block of up to 1,008 bytes is rounded up to a size class. Larger ones are left to the C library.
//! - A *slab* is one page of blocks of one class. Blocks have no header: Rust passes the size to `dealloc`,
//!   and the slab's header is at the start of the page.
//! - One mutex protects all slabs. A *cache* for each core keeps a few free blocks of each class, so that
//!   most calls do not take it. Caches belong to no thread, so [`trim`] can empty those of idle threads too.
//!
//! There are no fork handlers: svcnet forks only while it has one thread, and the child of
//! `std::process::Command` does not allocate.

#![expect(unsafe_code, reason = "an allocator")]

mod cache;
mod class;
mod list;
mod pages;
mod slabs;

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::{self, NonNull};

use crate::class::Class;

/// The allocator, for `#[global_allocator]`. All its values share one heap.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Allocator;

impl Allocator {
    pub const fn new() -> Self {
        Self
    }
}

// SAFETY: a layout always has the same class, so each block returns to the allocator that it came from. A
// block of a class has at least the layout's size and alignment. No call unwinds or uses this allocator.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match Class::of(layout) {
            Some(class) => cache::allocate(class).map_or(ptr::null_mut(), NonNull::as_ptr),
            // SAFETY: the caller's guarantees are passed on.
            None => unsafe { System.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match Class::of(layout) {
            Some(class) => {
                let block = pages::with_chunk_provenance(block);
                // SAFETY: the block was allocated with this layout, and so with this class.
                unsafe { cache::free(class, NonNull::new_unchecked(block)) };
            }
            // SAFETY: the caller's guarantees are passed on.
            None => unsafe { System.dealloc(block, layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if Class::of(layout).is_none() {
            // SAFETY: the caller's guarantees are passed on. calloc(3) does not touch fresh pages.
            return unsafe { System.alloc_zeroed(layout) };
        }

        // SAFETY: the caller's guarantees are passed on, and the new block has `layout.size()` bytes.
        unsafe {
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid for the alignment.
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };

        match (Class::of(layout), Class::of(new_layout)) {
            // SAFETY: the caller's guarantees are passed on.
            (None, None) => unsafe { System.realloc(block, layout, new_size) },
            (old, new) if old == new => pages::with_chunk_provenance(block),
            // SAFETY: both blocks have at least the copied size, and do not overlap.
            _ => unsafe {
                let new_block = self.alloc(new_layout);
                if !new_block.is_null() {
                    ptr::copy_nonoverlapping(block, new_block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                new_block
            },
        }
    }
}

/// The size of all small blocks that are in use or cached.
pub fn allocated_bytes() -> usize {
    slabs::lock().allocated_bytes()
}

/// Returns all empty slabs to the kernel. Other threads can allocate meanwhile.
pub fn trim() {
    cache::flush_all();

    // Bounded, since busy threads keep emptying slabs.
    let count = slabs::lock().pages.resident_count();
    for _ in 0..count {
        let Some(page) = slabs::lock().pages.take_resident() else {
            return;
        };
        let page = page.release();
        slabs::lock().pages.put_released(page);
    }
}
