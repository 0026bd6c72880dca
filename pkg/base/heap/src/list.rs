//! A stack of unused memory blocks, linked through their first word.

use std::ptr::NonNull;

type Link = Option<NonNull<u8>>;

#[derive(Debug)]
pub(crate) struct FreeList {
    first: Link,
    len: usize,
}

// SAFETY: the list owns its blocks, which are not tied to a thread.
unsafe impl Send for FreeList {}

impl FreeList {
    pub(crate) const fn new() -> Self {
        Self { first: None, len: 0 }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// # Safety
    ///
    /// The block must have the size and alignment of a pointer. The list owns it until it is popped.
    #[inline]
    pub(crate) unsafe fn push(&mut self, block: NonNull<u8>) {
        // SAFETY: guaranteed by the caller.
        unsafe { block.cast::<Link>().write(self.first) };
        self.first = Some(block);
        self.len += 1;
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<NonNull<u8>> {
        let block = self.first?;
        // SAFETY: `push` wrote the link, and the list has owned the block since.
        self.first = unsafe { block.cast::<Link>().read() };
        self.len -= 1;
        Some(block)
    }
}
