//! Uses the allocator as the global allocator of this test program.

#![expect(unsafe_code, reason = "tests of an allocator")]

use std::alloc::{self, Layout};
use std::hint::black_box;
use std::sync::{Mutex, mpsc};
use std::{fs, slice, thread};

#[global_allocator]
static ALLOCATOR: svcnet_heap::Allocator = svcnet_heap::Allocator::new();

/// Some tests measure the whole process.
static SERIAL: Mutex<()> = Mutex::new(());

const MIB: usize = 1 << 20;

#[cfg(test)]
fn anonymous_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() << 10
}

#[cfg(test)]
fn small_blocks(bytes: usize) -> Vec<Vec<u8>> {
    black_box(vec![vec![1; 256]; bytes / 256])
}

#[test]
fn blocks_are_aligned() {
    #[derive(Clone)]
    #[repr(align(128))]
    struct OverAligned(#[expect(dead_code, reason = "only its layout matters")] u8);

    let _serial = SERIAL.lock().unwrap();
    for count in 1..80 {
        assert!(black_box(vec![1_u128; count].as_ptr()).is_aligned());
        assert!(black_box(vec![OverAligned(1); count].as_ptr()).is_aligned());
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

    // A thread that has not quite exited still caches up to 230 KB.
    svcnet_heap::trim();
    assert!(svcnet_heap::allocated_bytes() < before + 2 * MIB);
}

#[test]
fn the_pages_between_surviving_blocks_return_to_the_kernel() {
    let _serial = SERIAL.lock().unwrap();
    svcnet_heap::trim();
    let before = anonymous_bytes();

    let mut blocks: Vec<Box<[u8; 256]>> = (0..64 * MIB / 256).map(|_| Box::new([1; 256])).collect();
    assert!(anonymous_bytes() > before + 60 * MIB);

    let survivors: Vec<_> = blocks.drain(..).step_by(MIB / 256).collect();
    drop(blocks);
    svcnet_heap::trim();
    assert!(anonymous_bytes() < before + 8 * MIB);
    assert!(survivors.iter().all(|block| **block == [1; 256]));
}

#[test]
fn an_idle_thread_does_not_retain_what_another_has_freed() {
    let _serial = SERIAL.lock().unwrap();
    svcnet_heap::trim();
    let before = anonymous_bytes();

    let blocks: Vec<_> = small_blocks(64 * MIB).into_iter().step_by(2).collect();
    let other = thread::spawn(move || {
        drop(blocks);
        svcnet_heap::trim();
        anonymous_bytes()
    });

    let after = other.join().unwrap();
    assert!(after < before + 8 * MIB, "{before}, then {after} bytes");
}

#[test]
fn allocated_bytes_follow_the_blocks_in_use() {
    let _serial = SERIAL.lock().unwrap();
    svcnet_heap::trim();
    let before = svcnet_heap::allocated_bytes();

    let blocks = small_blocks(32 * MIB);
    assert!(svcnet_heap::allocated_bytes() > before + 24 * MIB);

    drop(blocks);
    svcnet_heap::trim();
    assert!(svcnet_heap::allocated_bytes() < before + 8 * MIB);
}
