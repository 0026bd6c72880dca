//! An allocator for small blocks that returns every empty page to the kernel.
//!
//! Nearly all of svcnet's allocations are strings and nodes of JSON trees, and most live for one request. In
//! glibc's heap, they take a third of a busy server's CPU time, and the few that survive keep the pages
//! between them resident. mimalloc is fast, but keeps 64 KiB for each size and thread, which doubled the
//! server's memory after churn. jemalloc needs `make`, and snmalloc a C++ compiler.
//!
//! - A block of up to 1,008 bytes is rounded up to a size class. Larger ones are left to the C library, and
//!   the largest are mapped.
//! - A *slab* is one page of blocks of one class. Blocks have no header: Rust passes the size to `dealloc`,
//!   and the slab's header is at the start of the page.
//! - One mutex protects all slabs. A *cache* for each core keeps a few free blocks of each class, so that
//!   most calls do not take it. Caches belong to no thread, so [`trim`] can empty those of idle threads too.
//!
//! There are no fork handlers: svcnet forks only while it has one thread, and the child of
//! `std::process::Command` does not allocate.

#![expect(unsafe_code, reason = "an allocator")]

mod aligned;
mod cache;
mod class;
mod large;
mod list;
mod pages;
mod slabs;

use std::alloc::{GlobalAlloc, Layout};
use std::ptr::{self, NonNull};

use crate::class::{ALIGNMENT, Class};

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
// block has at least the layout's size and alignment. No call unwinds or uses this allocator.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match Class::of(layout) {
            Some(class) => cache::allocate(class).map_or(ptr::null_mut(), NonNull::as_ptr),
            None if layout.align() > ALIGNMENT => allocate_aligned(layout, Self::alloc),
            None => large::allocate(layout.size()),
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block was allocated with this layout, and so in the same arm of `alloc`.
        unsafe {
            match Class::of(layout) {
                Some(class) => {
                    let block = pages::with_chunk_provenance(block);
                    cache::free(class, NonNull::new_unchecked(block));
                }
                None if layout.align() > ALIGNMENT => free_aligned(block, layout),
                None => large::free(block, layout.size()),
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.align() > ALIGNMENT {
            return allocate_aligned(layout, Self::alloc_zeroed);
        }
        if Class::of(layout).is_none() {
            return large::allocate_zeroed(layout.size());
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
            (Some(old), Some(new)) if old == new => pages::with_chunk_provenance(block),
            // SAFETY: the block is a large one, of this size.
            (None, None) if layout.align() <= ALIGNMENT => unsafe {
                large::resize(block, layout.size(), new_size)
            },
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

/// Allocates a block whose alignment exceeds `ALIGNMENT`. `allocate` provides the ordinary block.
#[inline(never)]
fn allocate_aligned(layout: Layout, allocate: unsafe fn(&Allocator, Layout) -> *mut u8) -> *mut u8 {
    let Some(outer_layout) = aligned::outer_layout(layout) else {
        return ptr::null_mut();
    };

    // SAFETY: the outer layout is not empty, and the new block has it.
    unsafe { aligned::place(allocate(&Allocator, outer_layout), layout) }
}

/// # Safety
///
/// The block must come from `allocate_aligned` with this layout, and must not be used any more.
#[inline(never)]
unsafe fn free_aligned(block: *mut u8, layout: Layout) {
    if let Some(outer_layout) = aligned::outer_layout(layout) {
        // SAFETY: the outer block was allocated with this layout.
        unsafe { Allocator.dealloc(aligned::outer(block), outer_layout) };
    }
}

/// The size of all small blocks that are in use or cached.
pub fn allocated_bytes() -> usize {
    slabs::lock().allocated_bytes()
}

/// Returns all empty slabs to the kernel. Other threads can allocate meanwhile.
pub fn trim() {
    cache::flush_all();
    for class in Class::all() {
        slabs::lock().sort(class);
    }

    // The loop is bounded, since busy threads keep emptying slabs.
    let count = slabs::lock().pages.resident_count();
    for _ in 0..count {
        let Some(page) = slabs::lock().pages.take_resident() else {
            return;
        };
        let page = page.release();
        slabs::lock().pages.put_released(page);
    }
}
