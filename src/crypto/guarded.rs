//! Memory for secrets: locked against swapping and excluded from core dumps where the kernel allows, and wiped when
//! freed.
//!
//! Small blocks come from 64 KiB chunks by size class and are reused; larger ones get a separate mapping. Hitting
//! RLIMIT_MEMLOCK or the mapping limit never causes a failure: the memory is then only wiped. To see what is guarded,
//! read `/proc/PID/smaps` (flags `lo`, `dd`).
//!
//! [`heap`] wipes every `Vec` and `Box` that is freed, so `Zeroizing` is needed only for a secret on the stack, such as
//! an array.
#![allow(unsafe_code)]

pub(crate) mod argon2_memory;
pub mod heap;

use heap::quota::{self, QuotaOwner, UNMETERED};
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::{NonNull, null_mut};
use std::sync::{Mutex, MutexGuard};
use strongroom_base::lock::locked;

const MIN_BLOCK_SIZE: usize = 32;
const MAX_POOLED_SIZE: usize = 4096;
const SIZE_CLASSES: usize = 8;
const CHUNK_SIZE: usize = 64 << 10;

/// Where a block came from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockSource {
    /// No memory: an empty block.
    Nothing,
    Chunk,
    Mapping,
    Heap,
}

/// A zeroed block of guarded memory.
pub struct Block {
    start: NonNull<u8>,
    capacity: usize,
    origin: BlockSource,
    /// The account that the block is charged to. The heap charges its own blocks.
    owner: QuotaOwner,
}

// SAFETY: a block exclusively owns its memory, like a `Box<[u8]>`.
unsafe impl Send for Block {}
// SAFETY: a shared reference to a block allows only reading.
unsafe impl Sync for Block {}

pub(crate) struct Arena {
    /// The addresses of the free blocks in each size class.
    free: [Vec<usize>; SIZE_CLASSES],
    /// The start address and length of each mapping, sorted by address. This is a `Vec` because the nodes of a tree
    /// would be scattered over the heap, and would keep otherwise empty pages allocated.
    mapped: Vec<(usize, usize)>,
}

impl Arena {
    fn add(&mut self, start: NonNull<u8>, length: usize) {
        let start = start.as_ptr() as usize;
        let index = self.mapped.partition_point(|(other, _)| *other < start);
        self.mapped.insert(index, (start, length));
    }

    fn remove(&mut self, start: NonNull<u8>) {
        let start = start.as_ptr() as usize;
        if let Ok(index) = self.mapped.binary_search_by_key(&start, |(other, _)| *other) {
            self.mapped.remove(index);
        }
    }
}

static ARENA: Mutex<Arena> =
    Mutex::new(Arena { free: [const { Vec::new() }; SIZE_CLASSES], mapped: Vec::new() });

/// Holds the allocator locks during a fork, so that the child does not inherit a half-finished allocation of another
/// thread. This thread must not allocate until the guard is dropped.
pub struct ForkGuard {
    _heap: heap::ForkGuard,
    _arena: MutexGuard<'static, Arena>,
}

pub fn fork_guard() -> ForkGuard {
    // Lock the arena before the heap, because a thread that holds the arena's lock may allocate. The locks are released
    // in the opposite order.
    let arena = locked(&ARENA);
    ForkGuard { _heap: heap::fork_guard(), _arena: arena }
}

/// Calls mlock again in a forked child, which does not inherit its parent's memory locks (mlock(2)).
pub fn relock_after_fork() {
    for (start, length) in &locked(&ARENA).mapped {
        // SAFETY: this module owns the mapping, and `mlock` does not change its contents.
        unsafe { libc::mlock(std::ptr::without_provenance(*start), *length) };
    }
}

fn size_class(size: usize) -> (usize, usize) {
    let capacity = size.next_power_of_two().max(MIN_BLOCK_SIZE);
    (capacity.trailing_zeros() as usize - MIN_BLOCK_SIZE.trailing_zeros() as usize, capacity)
}

/// Maps new pages, locked and excluded from core dumps if the kernel allows.
fn map_locked_pages(length: usize) -> Option<NonNull<u8>> {
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: the kernel chooses the address of the anonymous mapping, and `mlock` and `madvise` affect only that
    // mapping.
    unsafe {
        let start = libc::mmap(null_mut(), length, protection, flags, -1, 0);
        if start == libc::MAP_FAILED {
            return None;
        }
        libc::mlock(start, length);
        libc::madvise(start, length, libc::MADV_DONTDUMP);
        NonNull::new(start.cast())
    }
}

impl Block {
    /// Allocates a zeroed block of at least `size` bytes.
    pub fn new(size: usize) -> Block {
        if size == 0 {
            return Block {
                start: NonNull::dangling(),
                capacity: 0,
                origin: BlockSource::Nothing,
                owner: UNMETERED,
            };
        }
        if size > MAX_POOLED_SIZE {
            let capacity = size.next_multiple_of(MAX_POOLED_SIZE);
            let Some(start) = map_locked_pages(capacity) else { return Block::on_heap(size) };
            locked(&ARENA).add(start, capacity);
            return Block { start, capacity, origin: BlockSource::Mapping, owner: quota::charge(capacity) };
        }
        let (class, capacity) = size_class(size);
        let mut arena = locked(&ARENA);
        if arena.free[class].is_empty() {
            let Some(chunk) = map_locked_pages(CHUNK_SIZE) else { return Block::on_heap(size) };
            arena.add(chunk, CHUNK_SIZE);
            arena.free[class]
                .extend((0..CHUNK_SIZE).step_by(capacity).map(|offset| chunk.as_ptr() as usize + offset));
        }
        match arena.free[class].pop().and_then(|address| NonNull::new(address as *mut u8)) {
            Some(start) => {
                Block { start, capacity, origin: BlockSource::Chunk, owner: quota::charge(capacity) }
            }
            None => Block::on_heap(size),
        }
    }

    fn on_heap(size: usize) -> Block {
        let layout = Self::layout(size);
        // SAFETY: the size is not zero.
        match NonNull::new(unsafe { alloc_zeroed(layout) }) {
            Some(start) => Block { start, capacity: size, origin: BlockSource::Heap, owner: UNMETERED },
            None => handle_alloc_error(layout),
        }
    }

    fn layout(size: usize) -> Layout {
        // Any valid slice length is a valid size for a byte layout.
        Layout::array::<u8>(size).unwrap_or(Layout::new::<u8>())
    }

    /// Returns the first `length` bytes. `length` must not exceed the `size` passed to [`Block::new`].
    pub fn bytes(&self, length: usize) -> &[u8] {
        let length = length.min(self.capacity);
        // SAFETY: the block has `capacity` initialised bytes, or none and a dangling start.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), length) }
    }

    pub fn bytes_mut(&mut self, length: usize) -> &mut [u8] {
        let length = length.min(self.capacity);
        // SAFETY: the block has `capacity` initialised bytes, and `&mut self` guarantees exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), length) }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let capacity = self.capacity;
        // SAFETY: the block has `capacity` bytes, or none and a dangling start.
        unsafe { heap::wipe(self.start.as_ptr(), capacity) };
        quota::credit(self.owner, capacity);
        match self.origin {
            BlockSource::Nothing => {}
            BlockSource::Chunk => {
                locked(&ARENA).free[size_class(capacity).0].push(self.start.as_ptr() as usize)
            }
            BlockSource::Mapping => {
                locked(&ARENA).remove(self.start);
                // SAFETY: mapped with this length, and unmapped once.
                let _ = unsafe { libc::munmap(self.start.as_ptr().cast(), capacity) };
            }
            // SAFETY: allocated with this layout, and freed once.
            BlockSource::Heap => unsafe { dealloc(self.start.as_ptr(), Self::layout(capacity)) },
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The VmFlags line of the mapping that holds an address.
    pub(crate) fn flags(address: usize) -> String {
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut inside = false;
        for line in maps.lines() {
            if let Some((start, rest)) = line.split_once('-') {
                let end = rest.split(' ').next().unwrap();
                if let (Ok(start), Ok(end)) =
                    (usize::from_str_radix(start, 16), usize::from_str_radix(end, 16))
                {
                    inside = (start..end).contains(&address);
                }
            }
            if inside && line.starts_with("VmFlags") {
                return line.to_owned();
            }
        }
        panic!("no mapping holds {address:#x}");
    }

    #[test]
    fn blocks_are_left_out_of_dumps() {
        for size in [1, 32, 33, 4096, 5000, 100_000] {
            let block = Block::new(size);
            assert!(block.capacity >= size);
            assert!(flags(block.start.as_ptr() as usize).contains(" dd"), "size {size}");
        }
    }

    #[test]
    fn memory_is_locked_again_after_fork() {
        for size in [1, 100_000] {
            let block = Block::new(size);
            let is_locked = || flags(block.start.as_ptr() as usize).contains(" lo");
            // Skip the check if the block was never locked, which RLIMIT_MEMLOCK can cause.
            if is_locked() {
                // SAFETY: the range lies within the block, and `munlock` does not change its contents.
                unsafe { libc::munlock(block.start.as_ptr().cast(), size) };
                assert!(!is_locked());
                relock_after_fork();
                assert!(is_locked(), "size {size}");
            }
        }
    }

    #[test]
    fn blocks_come_zeroed_and_do_not_overlap() {
        let mut blocks: Vec<Block> = (0..500).map(|n| Block::new(1 + n * 13 % 3000)).collect();
        for (number, block) in blocks.iter_mut().enumerate() {
            let capacity = block.capacity;
            assert!(block.bytes(capacity).iter().all(|byte| *byte == 0));
            block.bytes_mut(capacity).fill(number as u8);
        }
        for (number, block) in blocks.iter().enumerate() {
            assert!(block.bytes(block.capacity).iter().all(|byte| *byte == number as u8));
        }
        drop(blocks);
        assert!(Block::new(64).bytes(64).iter().all(|byte| *byte == 0), "used again, and wiped");
    }
}
