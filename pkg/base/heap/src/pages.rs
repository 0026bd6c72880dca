//! The pages that hold no slab.
//!
//! Address space is mapped in chunks and never unmapped, so the number of mappings follows the peak size.
//! The memory of a page is returned with madvise(2).

use std::ptr::{self, NonNull};
use std::sync::OnceLock;

use crate::large;
use crate::list::FreeList;

/// A multiple of every page size.
const CHUNK_BYTES: usize = 4 << 20;
/// With this many entries, a `Directory` fills the smallest page.
const DIRECTORY_ENTRIES: usize = 510;

/// The size of a page in bytes: 4 KiB, or up to 64 KiB on arm64.
pub(crate) fn size() -> usize {
    static SIZE: OnceLock<usize> = OnceLock::new();
    // SAFETY: sysconf(3) takes no pointers, and cannot fail for this name.
    *SIZE.get_or_init(|| unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize)
}

/// The same address, with the provenance of its chunk. A caller's pointer may cover only the bytes that it
/// requested, but neither the rest of the block nor the slab's header.
#[inline]
pub(crate) fn with_chunk_provenance(block: *mut u8) -> *mut u8 {
    ptr::with_exposed_provenance_mut(block.addr())
}

/// An unused page, owned by this value.
#[derive(Debug)]
pub(crate) struct Page(NonNull<u8>);

impl Page {
    /// # Safety
    ///
    /// The address must come from [`Page::into_raw`], and nothing may use the page any more.
    pub(crate) unsafe fn from_raw(start: NonNull<u8>) -> Self {
        Self(start)
    }

    pub(crate) fn into_raw(self) -> NonNull<u8> {
        self.0
    }

    /// Returns the page's memory to the kernel. If that fails, the page merely stays resident.
    pub(crate) fn release(self) -> Self {
        // SAFETY: the page is part of a private anonymous mapping, and nothing uses its contents.
        unsafe { libc::madvise(self.0.as_ptr().cast(), size(), libc::MADV_DONTNEED) };
        self
    }
}

/// A page that lists released pages. They cannot link to each other: writing would make them resident.
struct Directory {
    previous: Option<NonNull<Directory>>,
    len: usize,
    entries: [Option<Page>; DIRECTORY_ENTRIES],
}

const _: () = assert!(size_of::<Directory>() <= 4096);

#[derive(Debug)]
pub(crate) struct Pages {
    resident: FreeList,
    released: Option<NonNull<Directory>>,
    /// The start and length of the part of the newest chunk that was never used.
    fresh: NonNull<u8>,
    fresh_bytes: usize,
}

// SAFETY: the value owns its pages, which are not tied to a thread.
unsafe impl Send for Pages {}

impl Pages {
    pub(crate) const fn new() -> Self {
        Self {
            resident: FreeList::new(),
            released: None,
            fresh: NonNull::dangling(),
            fresh_bytes: 0,
        }
    }

    /// A page with arbitrary contents. `None` if the kernel has no memory.
    pub(crate) fn take(&mut self) -> Option<Page> {
        self.take_resident()
            .or_else(|| self.take_released())
            .or_else(|| self.take_fresh())
    }

    pub(crate) fn resident_count(&self) -> usize {
        self.resident.len()
    }

    pub(crate) fn put_resident(&mut self, page: Page) {
        // SAFETY: the page is unused, and aligned.
        unsafe { self.resident.push(page.0) };
    }

    pub(crate) fn take_resident(&mut self) -> Option<Page> {
        self.resident.pop().map(Page)
    }

    pub(crate) fn put_released(&mut self, page: Page) {
        if let Some(directory) = self.directory()
            && directory.len < DIRECTORY_ENTRIES
        {
            directory.entries[directory.len] = Some(page);
            directory.len += 1;
            return;
        }

        let directory = page.0.cast::<Directory>();
        // SAFETY: the page is unused, aligned, and large enough.
        unsafe {
            directory.write(Directory {
                previous: self.released,
                len: 0,
                entries: [const { None }; DIRECTORY_ENTRIES],
            });
        }
        self.released = Some(directory);
    }

    fn take_released(&mut self) -> Option<Page> {
        let directory = self.directory()?;
        if directory.len > 0 {
            directory.len -= 1;
            return directory.entries[directory.len].take();
        }

        let previous = directory.previous;
        let empty = std::mem::replace(&mut self.released, previous)?;
        Some(Page(empty.cast()))
    }

    fn directory(&mut self) -> Option<&mut Directory> {
        // SAFETY: `put_released` initialized it, and only this value refers to it.
        Some(unsafe { self.released?.as_mut() })
    }

    fn take_fresh(&mut self) -> Option<Page> {
        if self.fresh_bytes == 0 {
            self.fresh = map_chunk()?;
            self.fresh_bytes = CHUNK_BYTES;
        }

        let page = Page(self.fresh);
        // SAFETY: the result is within the chunk, or at its end.
        self.fresh = unsafe { self.fresh.add(size()) };
        self.fresh_bytes -= size();
        Some(page)
    }
}

fn map_chunk() -> Option<NonNull<u8>> {
    let chunk = NonNull::new(large::map(CHUNK_BYTES))?;

    // khugepaged would make released pages resident again. A kernel without huge pages refuses the advice.
    // SAFETY: the advice does not change the contents of the mapping.
    unsafe { libc::madvise(chunk.as_ptr().cast(), CHUNK_BYTES, libc::MADV_NOHUGEPAGE) };

    // `with_chunk_provenance` relies on the exposed provenance.
    chunk.expose_provenance();
    Some(chunk)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn take(pages: &mut Pages, count: usize) -> BTreeSet<NonNull<u8>> {
        (0..count).map(|_| pages.take().unwrap().0).collect()
    }

    #[test]
    fn released_pages_are_reused_before_fresh_ones() {
        let count = 3 * DIRECTORY_ENTRIES + 7;
        let mut pages = Pages::new();
        let first = take(&mut pages, count);
        assert_eq!(first.len(), count);

        for &start in &first {
            pages.put_released(Page(start).release());
        }

        assert_eq!(take(&mut pages, count), first);
        assert!(take(&mut pages, count).is_disjoint(&first));
    }
}
