//! Uses the allocator as the global allocator of this test program.

#![expect(unsafe_code, reason = "tests of an allocator")]

use std::alloc::{self, Layout};
use std::sync::{Mutex, mpsc};
use std::{slice, thread};

use proptest::prelude::*;

#[global_allocator]
static ALLOCATOR: svcnet_heap::Allocator = svcnet_heap::Allocator::new();

/// Some tests measure the whole process.
static SERIAL: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone)]
enum Operation {
    Allocate(usize),
    AllocateZeroed(usize),
    Resize(prop::sample::Index, usize),
    Free(prop::sample::Index),
    Trim,
}

/// A block that is filled with one byte.
struct Block {
    fill: u8,
    bytes: Vec<u8>,
}

impl Block {
    fn new(fill: u8, size: usize) -> Self {
        Self {
            fill,
            bytes: vec![fill; size],
        }
    }

    fn is_intact(&self) -> bool {
        self.bytes.iter().all(|byte| *byte == self.fill)
    }
}

fn operation() -> impl Strategy<Value = Operation> {
    let size = prop_oneof![4 => 1..100_usize, 2 => 1..1100_usize, 1 => 990..5000_usize];
    prop_oneof![
        40 => size.clone().prop_map(Operation::Allocate),
        10 => size.clone().prop_map(Operation::AllocateZeroed),
        20 => (any::<prop::sample::Index>(), size).prop_map(|(index, size)| Operation::Resize(index, size)),
        30 => any::<prop::sample::Index>().prop_map(Operation::Free),
        1 => Just(Operation::Trim),
    ]
}

#[cfg(test)]
fn anonymous_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() << 10
}

#[test]
fn blocks_keep_their_contents() {
    // Generating the operations allocates too.
    let _serial = SERIAL.lock().unwrap();
    let config = ProptestConfig::with_cases(32);

    proptest!(config, |(operations in prop::collection::vec(operation(), 0..2000))| {
        let mut blocks: Vec<Block> = Vec::new();

        for (number, operation) in operations.into_iter().enumerate() {
            match operation {
                Operation::Allocate(size) => blocks.push(Block::new(number as u8 | 1, size)),
                // `vec!` requests zeroed memory for this value.
                Operation::AllocateZeroed(size) => blocks.push(Block::new(0, size)),
                Operation::Trim => svcnet_heap::trim(),
                _ if blocks.is_empty() => {}

                Operation::Resize(index, size) => {
                    let block = index.get_mut(&mut blocks);
                    block.bytes.resize(size, block.fill);
                    block.bytes.shrink_to_fit();
                }
                Operation::Free(index) => {
                    let block = blocks.swap_remove(index.index(blocks.len()));
                    prop_assert!(block.is_intact());
                }
            }
        }

        for block in blocks {
            prop_assert!(block.is_intact());
        }
    });
}

#[test]
fn blocks_are_aligned() {
    #[derive(Clone)]
    #[repr(align(128))]
    struct OverAligned(#[expect(dead_code, reason = "only its layout matters")] u8);

    let _serial = SERIAL.lock().unwrap();
    for count in 1..80 {
        assert!(std::hint::black_box(vec![1_u128; count].as_ptr()).is_aligned());
        assert!(std::hint::black_box(vec![OverAligned(1); count].as_ptr()).is_aligned());
    }
}

#[test]
fn aligned_blocks_are_zeroed_and_keep_their_contents() {
    let _serial = SERIAL.lock().unwrap();
    for alignment in [16, 32, 128, 4096, 8192] {
        for (size, new_size) in [(1, 100), (100, 900), (900, 5000), (5000, 10), (600_000, 900_000)] {
            let layout = Layout::from_size_align(size, alignment).unwrap();
            let new_layout = Layout::from_size_align(new_size, alignment).unwrap();

            // SAFETY: each block is used within its layout, and freed once.
            unsafe {
                let block = alloc::alloc_zeroed(layout);
                assert_eq!(block.addr() % alignment, 0);
                assert!(slice::from_raw_parts(block, size).iter().all(|byte| *byte == 0));
                block.write_bytes(7, size);

                let block = alloc::realloc(block, layout, new_size);
                assert_eq!(block.addr() % alignment, 0);
                let kept = slice::from_raw_parts(block, size.min(new_size));
                assert!(kept.iter().all(|byte| *byte == 7));
                block.write_bytes(9, new_size);
                alloc::dealloc(block, new_layout);
            }
        }
    }
}

/// glibc counts the chunks in a thread's cache as allocated.
#[test]
#[cfg(target_env = "gnu")]
fn no_remainders_stay_in_the_cache_of_the_c_library() {
    #[derive(Clone)]
    #[repr(align(128))]
    struct OverAligned(#[expect(dead_code, reason = "only its layout matters")] u8);

    fn allocated_bytes() -> usize {
        // SAFETY: mallinfo2(3) takes no pointers.
        unsafe { libc::mallinfo2() }.uordblks
    }

    let _serial = SERIAL.lock().unwrap();
    let before = allocated_bytes();

    for number in 0..1000 {
        let mut shrunk = std::hint::black_box(vec![1_u8; 3000]);
        shrunk.truncate(2000 + number);
        shrunk.shrink_to_fit();
        let aligned = vec![OverAligned(1); 1 + number % 20];
        std::hint::black_box((shrunk, aligned));
    }

    // A full cache has 230 KB.
    assert!(allocated_bytes() < before + (64 << 10));
}

#[test]
fn a_large_zeroed_block_is_not_resident_although_the_heap_has_room_for_it() {
    const MIB: usize = 1 << 20;

    let _serial = SERIAL.lock().unwrap();
    let mut blocks: Vec<Vec<u8>> = (0..1024).map(|_| Vec::with_capacity(64 << 10)).collect();
    let last = blocks.pop();
    drop(blocks);
    let before = anonymous_bytes();

    let zeroed = std::hint::black_box(vec![0_u8; 32 * MIB]);

    assert!(anonymous_bytes() < before + 8 * MIB);
    drop((zeroed, last));
}

#[test]
fn other_threads_free_blocks_while_the_heap_is_trimmed() {
    let _serial = SERIAL.lock().unwrap();
    svcnet_heap::trim();
    let before = svcnet_heap::allocated_bytes();

    thread::scope(|scope| {
        for byte in 1..=4_u8 {
            let (sender, receiver) = mpsc::sync_channel::<Vec<u8>>(2000);
            scope.spawn(move || {
                for number in 0..50_000 {
                    sender.send(vec![byte; 1 + number * 7 % 1100]).unwrap();
                    if number % 5000 == 0 {
                        svcnet_heap::trim();
                    }
                }
            });
            scope.spawn(move || {
                for block in receiver {
                    assert_eq!(block, [byte; 1100][..block.len()]);
                }
            });
        }
    });

    svcnet_heap::trim();
    assert!(svcnet_heap::allocated_bytes() < before + (64 << 10));
}

#[test]
fn the_pages_between_surviving_blocks_return_to_the_kernel() {
    const MIB: usize = 1 << 20;

    let _serial = SERIAL.lock().unwrap();
    svcnet_heap::trim();
    let before = anonymous_bytes();

    let mut blocks: Vec<Box<[u8; 256]>> = (0..64 * MIB / 256).map(|_| Box::new([1; 256])).collect();
    assert!(anonymous_bytes() > before + 60 * MIB);

    let survivors: Vec<_> = blocks.drain(..).step_by(MIB / 256).collect();
    svcnet_heap::trim();
    assert!(anonymous_bytes() < before + 8 * MIB);
    assert!(survivors.iter().all(|block| **block == [1; 256]));
}
