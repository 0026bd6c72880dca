//! Blocks with a larger alignment than that of slabs and malloc(3), such as tokio's tasks.
//!
//! Such a block lies inside an ordinary one, whose address is stored in the word before it.

use std::alloc::Layout;
use std::ptr;

use crate::class::ALIGNMENT;

/// The layout of the ordinary block. `None` if it would be too large.
pub(crate) fn outer_layout(layout: Layout) -> Option<Layout> {
    let size = layout.size().checked_add(layout.align())?;
    Layout::from_size_align(size, ALIGNMENT).ok()
}

/// Returns the aligned block inside `outer`, or null if that is null.
///
/// # Safety
///
/// `outer` must be null, or a new block with the [`outer_layout`] of `layout`, whose alignment must exceed
/// `ALIGNMENT`.
pub(crate) unsafe fn place(outer: *mut u8, layout: Layout) -> *mut u8 {
    if outer.is_null() {
        return outer;
    }

    // `outer()` needs this provenance, since the caller's pointer may cover only the aligned block.
    let address = outer.expose_provenance();
    let offset = layout.align() - address % layout.align();

    // SAFETY: the offset is at least `ALIGNMENT`, which leaves room for the word, and at most the padding.
    unsafe {
        let block = outer.add(offset);
        block.cast::<*mut u8>().sub(1).write(outer);
        block
    }
}

/// The ordinary block around an aligned one.
///
/// # Safety
///
/// The block must come from [`place`], and must not have been freed.
pub(crate) unsafe fn outer(block: *mut u8) -> *mut u8 {
    let block = ptr::with_exposed_provenance::<*mut u8>(block.addr());
    // SAFETY: `place` wrote this word, which is outside the caller's block.
    unsafe { block.sub(1).read() }
}
