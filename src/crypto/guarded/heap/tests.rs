//! Tests of the heap. `pkcs11-tests/tests/security/core_dumps.rs` tests that no core dump of a program contains a key.

use super::*;
use std::alloc::{alloc, dealloc, realloc};
use std::cell::Cell;
use std::collections::HashSet;
use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

thread_local! {
    /// Makes mappings fail for this thread, as if the kernel had none left.
    pub(crate) static FAIL_MMAP: Cell<bool> = const { Cell::new(false) };
}

const SIZES: [usize; 8] =
    [1, 24, 200, 4096, MAX_ARENA_BLOCK - 1, MAX_ARENA_BLOCK, MAX_ARENA_BLOCK + 1, 300_000];

fn layout(size: usize) -> Layout {
    Layout::from_size_align(size, 16).unwrap()
}

/// Allocates a block and fills it with `byte`.
fn alloc_filled(size: usize, byte: u8) -> *mut u8 {
    // SAFETY: the layout is not empty.
    unsafe {
        let start = alloc(layout(size));
        assert!(!start.is_null());
        start.write_bytes(byte, size);
        start
    }
}

fn is_filled_with(start: *mut u8, size: usize, byte: u8) -> bool {
    // SAFETY: the tests only read memory that they own.
    unsafe { std::slice::from_raw_parts(start, size) }.iter().all(|has| *has == byte)
}

fn free(start: *mut u8, size: usize) {
    // SAFETY: from `alloc_filled`, freed once.
    unsafe { dealloc(start, layout(size)) }
}

/// Runs `check` in a forked child, which has a single thread, and fails unless it returns true.
fn run_in_child(check: impl FnOnce() -> bool) {
    let held = crate::guarded::fork_guard();
    // SAFETY: the child runs the check and exits without returning from this function.
    let child = unsafe { libc::fork() };
    drop(held);
    if child == 0 {
        // SAFETY: the child never returns into the test harness. `alarm` kills it if it hangs, and it calls `_exit`
        // even after a panic.
        unsafe {
            libc::alarm(60);
            let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check));
            libc::_exit(if matches!(found, Ok(true)) { 0 } else { 1 });
        }
    }
    let mut status = 0;
    // SAFETY: `child` is the process that was forked above, and `status` is writable.
    unsafe { libc::waitpid(child, &mut status, 0) };
    assert_eq!(status, 0);
}

#[test]
fn blocks_are_excluded_from_core_dumps() {
    for size in SIZES {
        let start = alloc_filled(size, 1);
        assert!(crate::guarded::tests::flags(start.addr()).contains(" dd"), "size {size}");
        free(start, size);
    }
}

#[cfg(feature = "aws-lc")]
#[test]
fn aws_lc_allocates_from_this_heap() {
    for size in [0, 1, 500, 100_000] {
        // SAFETY: allocated, made longer and freed by AWS-LC.
        unsafe {
            let start = aws_lc_sys::OPENSSL_realloc(aws_lc_sys::OPENSSL_malloc(size), 2 * size + 1);
            assert!(crate::guarded::tests::flags(start.addr()).contains(" dd"), "size {size}");
            aws_lc_sys::OPENSSL_free(start);
        }
    }
}

/// Freed memory retains none of its previous contents.
#[test]
fn freed_memory_is_wiped() {
    for size in SIZES.into_iter().filter(|size| (16..=MAX_ARENA_BLOCK).contains(size)) {
        let start = alloc_filled(size, 0xe7);
        free(start, size);
        // SAFETY: the segment stays mapped after the free. At worst, another test writes to the same address.
        let left = (0..size).filter(|at| unsafe { start.add(*at).read_volatile() } == 0xe7).count();
        assert!(left < 16, "{left} of {size} bytes");
    }
}

#[test]
fn a_large_block_is_wiped_and_used_again() {
    run_in_child(|| {
        [MAX_ARENA_BLOCK + 1, 300_000, 1 << 20, spare_blocks::MAX_LENGTH - TAG_SIZE].into_iter().all(|size| {
            spare_blocks::release();
            let first = alloc_filled(size, 0xe7);
            free(first, size);
            // SAFETY: the layout is not empty.
            let second = unsafe { Heap.alloc(layout(size)) };
            // A fresh mapping could have the same address, but none of its pages would be resident.
            let mut pages = [0; 1];
            // SAFETY: the block begins with a mapped page, and the vector has one entry.
            let is_resident =
                unsafe { libc::mincore(second.cast(), 1, pages.as_mut_ptr()) } == 0 && pages[0] & 1 == 1;
            second == first && is_resident && is_filled_with(second, size, 0)
        })
    });
}

#[test]
fn the_kept_blocks_are_bounded_and_can_be_released() {
    run_in_child(|| {
        spare_blocks::release();
        let before = count_resident_bytes();
        let blocks: Vec<_> = (0..100)
            .map(|number| 70_000 + 30_000 * number)
            .map(|size| (alloc_filled(size, 1), size))
            .collect();
        blocks.into_iter().for_each(|(start, size)| free(start, size));
        let kept = count_resident_bytes().saturating_sub(before);
        spare_blocks::release();
        (4 << 20..18 << 20).contains(&kept) && count_resident_bytes().saturating_sub(before) < 2 << 20
    });
}

/// Leaves out the pages of files, such as code that a forked child touches for the first time.
fn count_resident_bytes() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages = |field| text.split(' ').nth(field).unwrap().parse::<usize>().unwrap();
    (pages(1) - pages(2)) * PAGE_SIZE
}

#[test]
fn realloc_preserves_contents() {
    let (mut size, mut start) = (1, alloc_filled(1, 7));
    for next in [10, 100, 5000, 50_000, 200_000, 900_000, 70_000, 60_000, 300, 290, 32, 33, 100_000, 5] {
        // SAFETY: the block was allocated with this layout.
        start = unsafe { realloc(start, layout(size), next) };
        assert!(is_filled_with(start, size.min(next), 7), "{size} to {next}");
        // SAFETY: `realloc` returned a block of `next` bytes.
        unsafe { start.write_bytes(7, next) };
        size = next;
    }
    free(start, size);
}

#[test]
fn alignment_and_zeroing_are_honored() {
    for layout in (0..20).flat_map(|bits| SIZES.map(|size| Layout::from_size_align(size, 1 << bits).unwrap()))
    {
        // SAFETY: the layout is not empty, and each block is freed with the layout that it was allocated with.
        unsafe {
            let start = alloc(layout);
            assert!(start.addr().is_multiple_of(layout.align()), "{layout:?}");
            start.write_bytes(3, layout.size());
            let longer = realloc(start, layout, 2 * layout.size());
            assert!(longer.addr().is_multiple_of(layout.align()) && is_filled_with(longer, layout.size(), 3));
            dealloc(longer, Layout::from_size_align(2 * layout.size(), layout.align()).unwrap());
            let zero = std::alloc::alloc_zeroed(layout);
            assert!(zero.addr().is_multiple_of(layout.align()) && is_filled_with(zero, layout.size(), 0));
            dealloc(zero, layout);
        }
    }
}

/// Many threads allocate blocks that another thread frees. No block is handed out twice or leaked.
#[test]
fn threads_share_the_heap() {
    let (sender, receiver) = mpsc::sync_channel::<(usize, usize, u8)>(300);
    let freeing = std::thread::spawn(move || {
        let mut seen = HashSet::new();
        for (address, size, byte) in receiver {
            assert!(is_filled_with(address as *mut u8, size, byte), "{size} bytes of {byte}");
            free(address as *mut u8, size);
            seen.insert(address / SEGMENT_SIZE);
        }
        seen.len()
    });
    let making: Vec<_> = (1..=8u8)
        .map(|byte| {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for turn in 0..10_000usize {
                    let size = 16 + turn % 7 * 400;
                    sender.send((alloc_filled(size, byte).addr(), size, byte)).unwrap();
                }
            })
        })
        .collect();
    drop(sender);
    making.into_iter().for_each(|thread| thread.join().unwrap());
    let segments = freeing.join().unwrap();
    assert!(segments < 50, "{segments} MiB for 80,000 blocks of a kilobyte, of which 300 wait");
}

/// A child that is forked while other threads use the heap can use it too, and read their memory.
#[test]
fn heap_is_usable_after_fork() {
    static STOP: AtomicBool = AtomicBool::new(false);
    let work =
        || black_box((1..200).map(|n| (vec![0u8; n * 50], Box::new(n))).collect::<Vec<_>>()).len() == 199;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !STOP.load(Ordering::Relaxed) {
                    work();
                }
            });
        }
        let ran = std::panic::catch_unwind(|| (0..100).for_each(|_| run_in_child(work)));
        STOP.store(true, Ordering::Relaxed);
        assert!(ran.is_ok(), "a child hung or failed");
    });
}

#[test]
fn falls_back_to_system_allocator_when_mmap_fails() {
    run_in_child(|| {
        FAIL_MMAP.set(true);
        let blocks: Vec<_> =
            (0..400).map(|n| (SIZES[n % 8], n as u8, alloc_filled(SIZES[n % 8], n as u8))).collect();
        let dumped = |start: *mut u8| !crate::guarded::tests::flags(start.addr()).contains(" dd");
        let fell_back = blocks.iter().any(|block| block.0 <= MAX_ARENA_BLOCK && dumped(block.2))
            && blocks.iter().any(|block| block.0 > MAX_ARENA_BLOCK && dumped(block.2));
        let whole = blocks.iter().all(|(size, byte, start)| is_filled_with(*start, *size, *byte));
        blocks.iter().for_each(|(size, _, start)| free(*start, *size));
        fell_back && whole
    });
}

/// Memory that nothing uses any more goes back to the system.
#[test]
fn unused_segments_are_unmapped() {
    let resident = count_resident_bytes;
    run_in_child(|| {
        let before = resident();
        let blocks: Vec<_> = (0..12_000).map(|_| alloc_filled(20_000, 1)).collect();
        let full = resident() - before;
        blocks.into_iter().for_each(|start| free(start, 20_000));
        // Memory use can end below its starting value, because the forked child may free memory inherited from other
        // tests.
        let left = resident().saturating_sub(before);
        eprintln!("{full} bytes, then {left}");
        full > 200_000_000 && left < full / 2
    });
}

/// Memory is credited to the owner that allocated it, whichever thread frees it.
#[test]
fn per_owner_quota_is_enforced() {
    const MIB: usize = 1 << 20;
    run_in_child(|| {
        quota::enable(10 * MIB, 15 * MIB);
        let has = |owner, more| {
            quota::set_thread_owner(owner);
            quota::can_allocate(more * MIB) && check_allocation(more * MIB).is_ok()
        };
        let refuses = |owner, more| !has(owner, more) && check_allocation(more * MIB).is_err();
        let fresh = has(42, 9) && refuses(42, 11) && has(quota::UNMETERED, 100);
        has(42, 0);
        let small: Vec<_> = (0..4096).map(|_| alloc_filled(1000, 1)).collect();
        let large = alloc_filled(3 * MIB, 1);
        // SAFETY: the block was allocated with this layout.
        let longer = unsafe { realloc(large, layout(3 * MIB), 4 * MIB) };
        let full =
            refuses(42, 3) && has(42, 1) && has(43, 6) && refuses(43, 8) && has(quota::EXEMPT_FROM_TOTAL, 9);
        let reserved = has(quota::LAST_OWNER_WITH_RESERVE, 9) && refuses(quota::LAST_OWNER_WITH_RESERVE, 13);
        has(43, 0);
        small.into_iter().for_each(|start| free(start, 1000));
        free(longer, 4 * MIB);
        eprintln!("{fresh} {full} {reserved}");
        fresh && full && reserved && has(42, 9) && refuses(42, 11) && has(43, 9)
    });
}
