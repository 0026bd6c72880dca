//! Returns unused memory to the kernel.
//!
//! The C library retains freed memory: after 10,000 Services were created and listed, a server held 266 MB
//! and used only 93 MB.

use std::ops::Range;

pub use crate::compat::memory::*;

/// Configures the C library's allocator for a long-running process. Call it before any thread is started.
///
/// By default, glibc raises both of its thresholds whenever a large block is freed, up to 32 and 64 MiB, and
/// creates eight arenas per core, none of which reuses the free memory of another (mallopt(3)).
pub fn configure_allocator() {
    #[cfg(target_env = "gnu")]
    {
        /// Blocks of this size are mapped separately, so that freeing one returns it to the kernel. The
        /// buffers of connections and packets are smaller.
        const MMAP_THRESHOLD_BYTES: libc::c_int = 512 << 10;
        /// The free memory that may stay at the end of each arena.
        const TRIM_THRESHOLD_BYTES: libc::c_int = 1 << 20;

        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let arenas = libc::c_int::try_from(cores.max(2)).unwrap_or(libc::c_int::MAX);
        // SAFETY: mallopt(3) takes no pointers, and changes only how later calls obtain and return memory.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
            libc::mallopt(libc::M_ARENA_MAX, arenas);
            // Fast bins do not merge neighbouring free blocks, which fragments the heap.
            libc::mallopt(libc::M_MXFAST, 0);
        }
    }
}

/// The allocated part of the heap in KiB, without separately mapped blocks. `None` if the C library does not
/// report it. This visits every free block, which takes some milliseconds in a large heap.
pub fn allocated_kib() -> Option<u64> {
    cfg!(target_env = "gnu").then(|| (svcnet_heap::allocated_bytes() >> 10) as u64)
}

/// Returns free memory to the kernel. Call it after large and rare operations, such as a complete list or a
/// full batch: it blocks allocations of all threads for some milliseconds.
pub fn trim_heap() {
    svcnet_heap::trim();
}

/// Drops the resident pages of code and constants. The kernel maps them again from the page cache on access.
#[deprecated = "this frees no memory: the pages stay in the page cache"]
#[allow(deprecated, reason = "it takes its own address")]
pub fn drop_code_pages() {
    let Ok(smaps) = std::fs::read_to_string("/proc/self/smaps") else {
        return;
    };

    // The addresses of a function and of a constant identify the mappings of this executable.
    let own = [drop_code_pages as fn() as usize, "a constant".as_ptr() as usize];
    for range in unmodified_ranges(&smaps) {
        if own.iter().any(|address| range.contains(address)) {
            // SAFETY: the range is a private, read-only mapping of a file, in whole pages. None of them was
            // ever written, so they have the same contents when they are mapped again.
            unsafe {
                libc::madvise(range.start as *mut libc::c_void, range.len(), libc::MADV_DONTNEED);
            }
        }
    }
}

/// The read-only mappings of files in proc_pid_smaps(5) that have no modified pages. Relocations, for
/// example, modify pages.
fn unmodified_ranges(smaps: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut current = None;
    for line in smaps.lines() {
        let mut words = line.split_ascii_whitespace();
        match (words.next(), words.next()) {
            (Some("Anonymous:" | "Swap:"), size) if size != Some("0") => current = None,
            // The last line of a mapping.
            (Some("VmFlags:"), _) => {
                if let Some(range) = current.take() {
                    ranges.push(range);
                }
            }
            (Some(addresses), Some("r-xp" | "r--p"))
                if words.nth(3).is_some_and(|path| path.starts_with('/')) =>
            {
                current = parse_range(addresses);
            }
            _ => {}
        }
    }
    ranges
}

fn parse_range(addresses: &str) -> Option<Range<usize>> {
    let (start, end) = addresses.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

/// Anonymous memory of this process, in KiB.
pub fn rss_anon_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    line.trim().trim_end_matches("kB").trim_end().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses an smaps entry with these sizes in KiB.
    fn ranges(mapping: &str, anonymous: u32, swap: u32) -> Vec<Range<usize>> {
        unmodified_ranges(&format!(
            "555555555000-555555560000 {mapping}\nRss: 8 kB\nAnonymous: {anonymous} kB\nSwap: {swap} kB\n\
             VmFlags: rd mr\n"
        ))
    }

    fn is_intact(constants: &[u8]) -> bool {
        std::hint::black_box(constants)
            .iter()
            .step_by(4096)
            .all(|byte| *byte == 1)
    }

    /// The resident size of the mapping that contains the constants.
    fn resident_kib(constants: &[u8]) -> u64 {
        let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let address = constants.as_ptr() as usize;
        let range = unmodified_ranges(&smaps)
            .into_iter()
            .find(|range| range.contains(&address))
            .unwrap();

        let (_, mapping) = smaps.split_once(&format!("{:x}-", range.start)).unwrap();
        let rss = mapping
            .lines()
            .find_map(|line| line.strip_prefix("Rss:"))
            .unwrap();
        rss.trim().trim_end_matches(" kB").parse().unwrap()
    }

    #[test]
    fn only_unmodified_pages_of_files_are_dropped() {
        for mapping in [
            "r-xp 00001000 fe:00 1234  /bin/svcnet",
            "r--p 00000000 fe:00 1234  /bin/svcnet",
        ] {
            assert_eq!(
                ranges(mapping, 0, 0).first(),
                Some(&(0x5555_5555_5000..0x5555_5556_0000))
            );
            assert!(ranges(mapping, 4, 0).is_empty());
            assert!(ranges(mapping, 0, 4).is_empty());
        }

        for other in [
            "rw-p 00001000 fe:00 1234  /bin/svcnet",
            "rwxp 00001000 fe:00 1234  /bin/svcnet",
            "r-xp 00000000 00:00 0  [vdso]",
            "r-xp 00000000 00:00 0",
        ] {
            assert!(ranges(other, 0, 0).is_empty(), "{other}");
        }
    }

    /// This test itself continues to run. It measures constants, because one fault can map a folio of 2 MiB,
    /// and so the code that takes the measurement can map all other code again.
    #[test]
    #[expect(deprecated, reason = "released items keep working")]
    fn dropped_pages_are_mapped_again() {
        static CONSTANTS: [u8; 8 << 20] = [1; 8 << 20];

        assert!(is_intact(&CONSTANTS));
        let before = resident_kib(&CONSTANTS);

        drop_code_pages();
        assert!(resident_kib(&CONSTANTS) < before);
        assert!(is_intact(&CONSTANTS));
    }

    /// Without the configuration, the first block raises the thresholds, and the second one stays resident.
    #[test]
    fn large_blocks_return_to_the_kernel_when_they_are_freed() {
        configure_allocator();
        let before = allocated_kib().unwrap();
        for _ in 0..2 {
            let block = std::hint::black_box(vec![1_u8; 16 << 20]);
            let in_heap = allocated_kib().unwrap().saturating_sub(before);
            assert!(in_heap < 8 << 10, "{in_heap} KiB for {} bytes", block.len());
        }

        let small = std::hint::black_box(vec![vec![1_u8; 1 << 10]; 16 << 10]);
        assert!(allocated_kib().unwrap() > before + (8 << 10), "{}", small.len());
    }

    #[test]
    fn allocations_are_counted() {
        let before = rss_anon_kib().unwrap();
        let large = vec![1_u8; 64 << 20];
        assert!(rss_anon_kib().unwrap() >= before + (32 << 10), "{}", large.len());
    }
}
